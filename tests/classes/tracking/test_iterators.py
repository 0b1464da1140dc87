"""An iterator that reads the stored container that it fills sees the items added so far, as in plain Python."""

import runpy
from textwrap import indent

import pytest

from support.carts import Driven

SOURCE = """\
from collections import Counter, deque
import raftplug

class Unseen:
    def __init__(self, new, seen):
        self.new, self.seen = new, seen

    def __iter__(self):
        return (x for x in self.new if x not in self.seen)

class Plain:
    def __init__(self):
        self.ids, self.queue, self.lists, self.seen, self.table = [], deque(), {"k": []}, set(), {}
        self.counts, self.first = Counter(), []
        self.first.extend(x for x in (1, 1) if x not in self.first)

    def add(self, new):
        self._add(new)
        return [self.ids, self.queue, self.lists, self.seen, self.table, self.counts, self.first]

    def _add(self, new):
BODY

class Stored(Plain, raftplug.Replicated):
    @raftplug.replicated
    def add(self, new):
        return super().add(new)
"""
READING = [
    "self.ids.extend(x for x in new if x not in self.ids)",
    "self.ids.extend(len(self.ids) for x in new)",
    "self.ids += (x for x in new if x not in self.ids)",
    "self.queue.extendleft(x for x in new if x not in self.queue)",
    "self.lists['k'].extend(x for x in new if x not in self.lists['k'])",
    "self.table.update((x, len(self.table)) for x in new)",
    "self.table.update([x, at] for at, x in enumerate(new) if x not in self.table)",
    "self.table |= ((x, len(self.table)) for x in new)",
    "self.seen.update(x for x in new if len(self.seen) < 1)",
    "self.seen.update(x for x in new if x - 1 not in self.seen)",
    "self.counts.update(x for x in new if self.counts[x] < 1)",
    "self.ids.extend(filter(lambda x: x not in self.ids, new))",
    "self.table.update((x, self.table.get(x, 0) + 5) for x in new)",
    "self.seen.update(new)\nself.seen.difference_update(x for x in new if len(self.seen) > 1)",
    "self.ids.extend(Unseen(new, self.ids))",
    "ids = self.ids\nids.extend(x for x in new if x not in ids)",
    "ids = self.ids\nids += (x for x in new if x not in self.ids)",
    "ids = self.lists.setdefault('k', [])\nids.extend(x for x in new if x not in ids)",
    "ids = self.lists['k']\nself.lists['k'].extend(x for x in new if x not in ids)",
]
OTHERS = [
    "self.ids.extend(x for x in new)",
    "self.ids.extend([x for x in new if x not in self.ids])",
    "self.ids.extend(x for x in new if x not in self.queue)",
    "self.ids.extend(x for x in new + self.ids)",
    "self.seen.update(x for x in new if x not in self.seen)",
    "self.seen.update((x, 1) for x in new if (x, 1) not in self.seen)",
    "self.seen.difference_update(x for x in new if x in self.seen)",
    "ids = []\nids.extend(x for x in new if x not in ids)\nself.ids = ids",
    "ids = self.ids[:]\nids.extend(x for x in new if x not in ids)\nself.ids = ids",
    "ids = self.ids\nids = list(ids)\nids.extend(x for x in new if x not in ids)\nself.ids = ids",
    "for x in new:\n    if x not in self.ids:\n        self.ids.append(x)",
]


def classes_with(body, directory):
    (path := directory / "app.py").write_text(SOURCE.replace("BODY", indent(body, " " * 8)))
    return runpy.run_path(str(path))


@pytest.mark.parametrize("body", [*READING, *OTHERS])
def test_iterator_gives_the_same_result_as_in_plain_python(body, tmp_path):
    classes = classes_with(body, tmp_path)
    assert classes["Stored"]().add([7, 8, 7]) == classes["Plain"]().add([7, 8, 7])


def test_entry_before_protocol_9_still_exhausts_the_iterator_first(tmp_path):
    driven = Driven(classes_with(READING[0], tmp_path)["Stored"])
    driven.machine.effects_for(True, 8)
    assert driven.call("", "add", [7, 8, 7])[0] == [7, 8, 7]


@pytest.mark.parametrize("items", ["(2 * x for x in self.ids)", "map(abs, self.ids)", "iter(self.ids)"])
def test_iterator_that_would_never_end_fails_its_call(items, tmp_path):
    subject = classes_with(f"self.ids += new\nself.ids.extend({items})", tmp_path)["Stored"]()
    with pytest.raises(RuntimeError, match="pass it a list instead, or use a for loop with append"):
        subject.add([1, 2])
    assert subject.ids == []
