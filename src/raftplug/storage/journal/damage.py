"""Tracks the known corruption in a running node's journal, until `Journal.mend` has repaired it.

Startup, the scrubber, a failed read or a failed checksum can each detect corruption, in any thread.  They only record
it here.  The repair needs to know only the newest corrupt pair of files, since it replaces that pair and all older
ones.
"""

from __future__ import annotations

from dataclasses import dataclass, field


@dataclass(slots=True)
class Damage:
    """Corruption that has not been repaired yet.  Modify it only while holding the journal's lock.

    Attributes:
        text: describes the first finding, for the operator; empty if there is no corruption.
        pair: the number of the newest corrupt pair of files; 0 if there is none.
        has_format_file: whether `raftplug.journal`, the file that states the directory's format, is corrupt.
        lost_rows: (table, name, number) of the log and snapshot rows whose values may be wrong.  Copying does not
            repair them, so the journal's owner must rewrite or delete them.
    """

    text: str = ""
    pair: int = 0
    has_format_file: bool = False
    lost_rows: set[tuple[str, str, int]] = field(default_factory=set)

    def note(self, pair: int, text: str) -> None:
        """Record that a pair of files is corrupt.  `text` is kept only if this is the first finding."""
        self.pair = max(self.pair, pair)
        self.text = self.text or text
