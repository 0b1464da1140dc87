"""A generator that reads the stored container that it fills gets one warning with its line.  Others get none."""

import runpy
from textwrap import indent

import pytest

SOURCE = """\
from collections import Counter, deque
import raftplug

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
DIFFERING = [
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
    "ids = self.ids\nids.extend(x for x in new if x not in ids)",
    "ids = self.ids\nids += (x for x in new if x not in self.ids)",
    "ids = self.lists.setdefault('k', [])\nids.extend(x for x in new if x not in ids)",
    "ids = self.lists['k']\nself.lists['k'].extend(x for x in new if x not in ids)",
]
HARMLESS = [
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


def source(body):
    return SOURCE.replace("BODY", indent(body, " " * 8))


def agrees_with_python(classes):
    results = [classes[name]().add([7, 8, 7]) for name in ("Plain", "Stored", "Stored")]
    return results[0] == results[1] == results[2]


@pytest.mark.parametrize("body", DIFFERING)
def test_generator_that_reads_its_container_gets_one_warning_with_its_line(body, tmp_path, caplog):
    (path := tmp_path / "app.py").write_text(source(body))
    assert not agrees_with_python(runpy.run_path(str(path)))  # Logged calls must replay as they ran.
    (text,) = caplog.messages
    assert text.startswith(f"{path}:{14 + len(body.splitlines())}: this generator reads ")
    assert text.endswith("use a for loop")


@pytest.mark.parametrize("body", HARMLESS)
def test_generator_that_behaves_as_in_python_gets_no_warning(body, tmp_path, caplog):
    (path := tmp_path / "app.py").write_text(source(body))
    assert agrees_with_python(runpy.run_path(str(path)))
    assert not caplog.messages


@pytest.mark.parametrize("text", [None, "\n" * 13 + "def edited(:\n"])
def test_class_whose_source_is_missing_or_edited_still_works(text, tmp_path, caplog):
    path = tmp_path / "app.py"
    if text:
        path.write_text(text)
    classes = {"__name__": "app"}
    exec(compile(source(DIFFERING[0]), path, "exec"), classes)  # noqa: S102
    assert classes["Stored"]().add([7, 7])[0] == [7, 7]
    assert not caplog.messages
