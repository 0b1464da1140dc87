"""Tests that the scan accepts code that names a hazard without running it, and still refuses code that may run it."""

import dis
import importlib
import inspect
import sys
import textwrap
import types

import pytest

from raftplug.classes.scan import scan
from raftplug.classes.scan.instructions import compiled
from raftplug.classes.scan.references import references
from raftplug.errors import UnsafeCode

SOURCE = """
import heapq, os, uuid, raftplug
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from heapq import heappush
{imports}
@dataclass
class Event:
    id: uuid.UUID = field(default_factory=uuid.uuid4)
@dataclass(frozen=True)
class Frozen:
    id: uuid.UUID = field(default_factory=uuid.uuid4)
@dataclass
class Failed(Exception):
    id: uuid.UUID = field(default_factory=uuid.uuid4)
END = datetime(2030, 12, 31, 23, 59, 59, 999999)
STARTED = datetime.now().replace(microsecond=123457)
QUEUE = []
class Shop(raftplug.Replicated):
    def __init__(self):
        self.jobs = [3]
    @raftplug.replicated
    def run(self, given: Frozen | None = None):
{body}
"""


@pytest.fixture
def run(monkeypatch):
    def run(body, imports=""):
        monkeypatch.setitem(sys.modules, "harmless_shop", module := types.ModuleType("harmless_shop"))
        exec(SOURCE.format(imports=imports, body=textwrap.indent(body, " " * 8)), vars(module))  # noqa: S102
        return module.Shop().run()

    return run


@pytest.mark.parametrize(
    ("body", "result"),
    [
        ("return isinstance(given, Event)", False),
        ("return isinstance(given, (int, Event | Frozen))", False),
        ("match given:\n case Event(id=id): return id\nreturn 1", 1),
        ("try:\n return 1\nexcept (KeyError, Failed):\n return 2", 1),
        ("return END.year", 2030),
        ("return os.strerror(2)[:7]", "No such"),
        ("todo = [5]\nheapq.heappush(todo, 1)\nreturn heapq.heappop(todo)", 1),
        ("seen, todo = {}, [(5, 1)]\nwhile todo:\n seen[heapq.heappop(todo)] = 1\nreturn len(seen)", 1),
        ("todo = list(self.jobs)\nheappush(todo, 1)\nself.jobs = todo\nreturn self.jobs[0]", 1),
        ("todo = [job for job in self.jobs]\nheapq.heapify(todo)\nreturn todo", [3]),
        ("todo = sorted(self.jobs)\nheappush(todo, 1)\nreturn [todo[n] for n in range(2)]", [1, 3]),
    ],
)
def test_harmless_use_of_a_hazardous_name_runs(run, body, result):
    assert run(body) == result


@pytest.mark.parametrize(
    "body",
    [
        "return Event()",
        "return isinstance(Event(), Event)",
        "return Frozen().id",
        "raise Failed()",
        "return STARTED.year",
        "heappush(self.jobs, 1)",
        "heappush(QUEUE, 1)",
        "todo = self.jobs\nheappush(todo, 1)",
        "todo = []\nfor _ in 'ab':\n heappush(todo, 1)\n todo = self.jobs",
        "todo = [] if given else self.jobs\nheappush(todo, 1)",
        "todo = self.jobs or []\nheappush(todo, 1)",
        "todo = []\nheappush(todo or self.jobs, 1)",
        "todo = [self.jobs]\nheappush(todo[0], 1)",
        "todo = []\nfor todo in [self.jobs]:\n heappush(todo, 1)",
        "todo = []\ndef swap():\n nonlocal todo\n todo = self.jobs\nswap()\nheappush(todo, 1)",
        "if given is None:\n given = []\nheappush(given, 1)",
        "todo = []\npush = heappush\npush(self.jobs, 1)",
    ],
)
def test_use_that_may_run_the_hazard_is_refused(run, body):
    with pytest.raises(UnsafeCode):
        run(body)


CALENDARS = (
    "from babel.dates import format_date\nfrom croniter import croniter\nfrom dateutil.rrule import DAILY, rrule"
)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("body", "result"),
    [
        ("return rrule(DAILY, END)[1].year", 2031),
        ("return rrule(DAILY, count=2, dtstart=END)[1].year", 2031),
        ("return croniter('0 0 L * *', END).get_next(datetime).day", 31),
        ("return format_date(END, 'MMMM', locale='de')", "Dezember"),
        ("return rrule(DAILY)[0]", UnsafeCode),
        ("return rrule(DAILY, dtstart=None)[0]", UnsafeCode),
        ("return rrule(DAILY, **{})[0]", UnsafeCode),
        ("return list(map(rrule, [DAILY]))", UnsafeCode),
        ("return format_date(END)", UnsafeCode),
    ],
)
def test_calendar_is_accepted_only_with_an_explicit_start(run, body, result):
    if result is UnsafeCode:
        with pytest.raises(UnsafeCode):
            run(body, CALENDARS)
    else:
        assert run(body, CALENDARS) == result


def codes_in(code):
    yield code
    for constant in code.co_consts:
        if isinstance(constant, types.CodeType):
            yield from codes_in(constant)


@pytest.mark.parametrize("module", ["dataclasses", "enum", "tarfile"])
def test_quick_decoding_finds_the_same_references_as_dis(module):
    def named(instructions):
        is_named = {*dis.hasname, *dis.haslocal, *dis.hasfree}.__contains__
        return [
            (instruction.opname, instruction.argval)
            for instruction in instructions
            if is_named(dis.opmap[instruction.opname])
        ]

    for code in codes_in(compile(inspect.getsource(importlib.import_module(module)), module, "exec")):
        assert named(references(code)) == named(compiled(code)), code


@pytest.mark.slow
def test_quick_scan_of_a_large_library_finds_the_same_classes_as_a_full_one(monkeypatch):
    import networkx

    class Roads:
        def length(self, edges):
            return networkx.shortest_path_length(networkx.DiGraph(edges), 1, 2)

    def classes():
        return list(scan.Scan(Roads, ["length"], follows=scan.is_application, most_functions=500).named)

    quick = classes()
    monkeypatch.setattr(scan.Code, "read_references", scan.Code.read)
    assert quick == classes() and networkx.NetworkXNoPath in quick
