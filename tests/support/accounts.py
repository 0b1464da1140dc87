"""An account with indexes and lanes, and helpers that search a `Driven` state machine."""

import raftplug
from raftplug import logged
from raftplug.classes import calls


@raftplug.indexed("value", "tags", "double")
class Account(raftplug.Replicated):
    def __init__(self):
        self.value = None
        self.tags = []

    @property
    def double(self):
        if self.value == "poison":
            raise LookupError("no double")
        return 2 * self.value if type(self.value) is int else None

    @raftplug.replicated
    def set(self, value, fails=False):
        self.value = value
        if fails:
            raise ValueError("refused")

    @raftplug.replicated
    def tag(self, tags):
        self.tags = tags

    @raftplug.replicated
    def send(self, body, lane=None):
        return logged.emit(body, lane=lane)

    @raftplug.replicated
    def send_later(self, body, lane):
        logged.call_later(1, self.send, body, lane)


def settle(driven):
    """Run the indexes' background work to its end, as a replica would."""
    while driven.machine.indexer.has_work():
        driven.machine.indexer.step()


def found(driven, index="value", **options):
    """Return the first page of a search, or the count."""
    answer = driven.machine.query({calls.FIND: {"index": index, **options}})
    return answer if options.get("count") else answer[0]


def all_pages(objects, *arguments, **options):
    keys, after = [], None
    while True:
        keys += (page := objects.find(*arguments, **options, after=after))
        if (after := page.next) is None:
            return keys
