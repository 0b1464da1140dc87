"""A class whose state, results and keyed objects can be made large."""

import raftplug


class Note(raftplug.Replicated):
    text: str = ""

    @raftplug.replicated
    def write(self, text: str) -> str:
        self.text = text
        return text

    def read(self) -> str:
        return self.text


notes = raftplug.keyed(Note)
