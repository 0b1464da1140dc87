"""A class or a call that could not give plain Python's result is refused, and a refusal strands no data."""

import bisect
import importlib
import itertools
import os
import shutil
import subprocess
import sys
import textwrap
from collections import defaultdict
from dataclasses import dataclass, field
from datetime import UTC, datetime, time, timedelta, timezone, tzinfo
from functools import total_ordering
from zoneinfo import ZoneInfo

import pytest

import raftplug
import raftplug.testing
from raftplug import errors, logged
from raftplug.classes import calls
from raftplug.classes.refusals import ACCEPT
from raftplug.inspection.foreign import message_of
from raftplug.testing import VirtualCluster
from support.carts import Driven
from support.deployment import Deployment
from support.existing_groups import founded_earlier
from support.replays import back_up, restore, started

_numbers = itertools.count()


def node(machine, directory):
    options = {"url": f"memory://refusals{next(_numbers)}", "data_dir": directory, "bootstrap": True}
    return raftplug.Node("n1", peers=["n1"], state_machine=machine, **options)


@pytest.fixture
def load(tmp_path, monkeypatch):
    """Write modules, given by name, and import the last one."""
    monkeypatch.syspath_prepend(tmp_path)
    names = set()

    def load(**sources):
        for name, source in sources.items():
            (tmp_path / f"{name}.py").write_text(textwrap.dedent(source))
            sys.modules.pop(name, None)
        names.update(sources)
        importlib.invalidate_caches()
        return importlib.import_module(name)

    yield load
    for name in names:
        sys.modules.pop(name, None)


def with_method(body, head=""):
    return f"""
import raftplug
from dataclasses import dataclass
{head}

@dataclass
class Team:
    members: set

class App(raftplug.Replicated):
    def __init__(self):
        self.known, self.teams, self.order = set(), {{}}, []

    def _store(self, names):
        self.players = set(names)

    def _seat(self):
        self.order = [name for name in self.players]

    @raftplug.replicated
    def run(self, names):
{textwrap.indent(body, " " * 8)}
"""


# Hazards


def test_hazard_in_another_module_of_the_application_is_refused(load):
    helper = "import heapq\ndef push(heap, item):\n    heapq.heappush(heap, item)\n"
    with pytest.raises(errors.UnsafeCode, match=r"heap_tools\.py:3: .*raftplug\.heaps"):
        load(heap_tools=helper, app=with_method("heap_tools.push(self.order, 1)", "import heap_tools"))


def test_library_call_with_a_harmless_clock_is_refused_with_advice_that_works(load):
    head = "from dateutil import parser\n{}\ndef parse(text):\n    return parser.parse(text)"
    with pytest.raises(errors.UnsafeCode, match=r"A library call is harmless .*@raftplug\.unchecked"):
        load(app=with_method("return parse(names)", head.format("")))
    app = load(app=with_method("return parse(names)", head.format("@raftplug.unchecked")))
    assert app.App().run("2030-01-02") == datetime(2030, 1, 2)


# These stand-ins have the structure of the libraries, whose clocks and randomness hide behind objects.
LIBRARIES = {
    "shortuuid": "class ShortUUID:\n def uuid(self): ...\n def encode(self, id): ...\n"
    "_one = ShortUUID()\nuuid, encode = _one.uuid, _one.encode",
    "ulid": "class ULID:\n @classmethod\n def from_str(cls, text): ...\n"
    " @classmethod\n def from_timestamp(cls, at): ...",
    "arrow": "__name__ = 'arrow.api'\ndef utcnow(): ...\ndef get(*parts): ...",
}


@pytest.mark.parametrize(
    ("call", "is_refused"),
    [
        ("shortuuid.uuid()", True),
        ("shortuuid.ShortUUID().uuid()", True),
        ("shortuuid.encode(names)", False),
        ("ulid.ULID()", True),
        ("ulid.ULID.from_timestamp(5)", True),
        ("ulid.ULID.from_str(names)", False),
        ("arrow.utcnow()", True),
        ("arrow.get()", True),
        ("arrow.get(tzinfo=names)", True),
        ("arrow.get(names)", False),
    ],
)
def test_ids_and_clocks_of_popular_libraries_are_refused_but_not_their_parsers(call, is_refused, load):
    name = call.partition(".")[0]
    sources = {name: LIBRARIES[name], "app": with_method(f"return {call}", f"import {name}")}
    if is_refused:
        with pytest.raises(errors.UnsafeCode, match=r"use raftplug\.logged\."):
            load(**sources)
    else:
        assert load(**sources).App().run("x") is None


@pytest.mark.parametrize(
    "body",
    [
        "self.players = set(names)\nself.order = list(self.players)",
        "self.players = {name for name in names}\nfor name in self.players:\n    self.order.append(name)",
        "self.players = frozenset(names)\nplayers = self.players\nreturn ' '.join(players)",
        "self.players = set(names)\nself._seat()",
        "self._store(names)\nself._seat()",
        "self.players = set(names)\nif not names:\n    return\nself._seat()",
        "self.players = set(names)\nfor name in names:\n    self.order.append(name)\nreturn self.players.pop()",
        "if names:\n    self.players = set(names)\n    self._seat()",
    ],
)
def test_loop_over_a_set_that_the_same_call_has_stored_is_refused(body, load):
    with pytest.raises(errors.UnsafeCode, match="iteration over a set"):
        load(app=with_method(body))


@pytest.mark.parametrize(
    "body",
    [
        "self.players = set(names)\nreturn sorted(self.players)",
        "self.known.update(names)\nreturn list(self.known)",
        "self.known |= set(names)\nreturn list(self.known)",
        "before = list(self.known)\nself.known = set(names)\nreturn before + names",
        "self.players = set(names)\nself.players = sorted(self.players)\nreturn list(self.players)",
        "team = self.teams.setdefault('red', set())\nteam.add(names[0])\nreturn list(team) + names[1:]",
        "self.last = Team(set(names))\nself.members = names\nreturn list(self.members)",
        "self.items = set(names)\nreturn [name for name, _ in dict.fromkeys(names).items()]",
        "team = Team(names)\nself.members = set(names)\nreturn list(team.members)",
        "before = self.known\nself.known = set(names)\nreturn list(before) + names",
        "if not names:\n    self.known = set(names)\n    return\nreturn list(self.known) + names",
        "if not names:\n    self.known = set(names)\nelse:\n    names += list(self.known)\nreturn names",
        "self.players = set()\nfor _ in names:\n    pass\nself.players.add('a')\nreturn [*self.players, *names[1:]]",
        "for key in 'ab':\n    self.teams.setdefault(key, set()).add(key)\nreturn [*self.teams['a'], *names[1:]]",
        "self.players = set(range(6))\nreturn [names[number] for number in self.players]",
        "self.players = {0, 1, 2, 3, 4, 5}\nnumbers = list(self.players)\nreturn [names[n] for n in numbers]",
        "self.players = {names[0]}\nreturn [*self.players, *names[1:]]",
    ],
)
def test_loop_over_a_set_with_a_fixed_order_is_accepted(body, load):
    assert load(app=with_method(body)).App().run(list("abcdef")) == list("abcdef")


@dataclass(frozen=True)
class Party:
    members: frozenset


def test_frozenset_in_a_frozen_key_and_a_new_set_of_a_defaultdict_iterate_in_sorted_order():
    class Teams(raftplug.Replicated):
        def __init__(self):
            self.costs, self.teams = {}, defaultdict(set)

        @raftplug.replicated
        def add(self, names):
            self.costs[1, Party(frozenset(names))] = 1
            self.parties = {Party(frozenset(names))}
            self.teams["red"].update(names)
            return list(self.teams["red"])

    teams, names = Teams(), list("abcdefghijkl")
    assert teams.add(names) == names
    ((_, key),), (member,) = teams.costs, teams.parties
    assert list(key.members) == list(member.members) == names


def test_entry_before_protocol_9_still_keeps_the_hash_order_of_a_frozenset_in_a_key():
    class Parties(raftplug.Replicated):
        types = raftplug.Types(Party)

        def __init__(self):
            self.costs = {}

        @raftplug.replicated
        @raftplug.unchecked
        def add(self, numbers):
            self.costs[Party(frozenset(numbers))] = 1
            return [list(party.members) for party in self.costs]

    old, new = Driven(Parties), Driven(Parties)
    old.machine.effects_for(True, 8)
    assert (old.call("", "add", [1, 8]), new.call("", "add", [1, 8])) == ([[8, 1]], [[1, 8]])


# Values outside the state


@dataclass
class Limits:
    daily: int = 100
    notes: list = field(default_factory=list)


@dataclass(frozen=True)
class Plan:
    limits: Limits


DEFAULT, BY_NAME, PLAN = Limits(), {"basic": Limits()}, Plan(Limits())


class Bank(raftplug.Replicated):
    LIMITS = Limits()

    @raftplug.replicated
    def change(self, which, is_inner):
        self.calls = 1
        limits = [DEFAULT, BY_NAME.get("basic"), PLAN.limits, self.LIMITS][which]
        if is_inner:
            limits.notes.append("raised")
        else:
            limits.daily = 5_000


@pytest.mark.parametrize("is_inner", [False, True])
@pytest.mark.parametrize("which", range(4))
def test_call_that_changes_a_dataclass_constant_fails_and_is_undone(which, is_inner):
    bank = Bank()
    with pytest.raises(errors.ReadOnlyState, match="outside the state"):
        bank.change(which, is_inner)
    assert [DEFAULT, BY_NAME["basic"], PLAN.limits, Bank.LIMITS] == [Limits()] * 4
    assert not hasattr(bank, "calls")


RATES = {"basic": [1]}


def test_class_with_a_dataclass_constant_still_cannot_change_a_container_constant():
    class Broker(raftplug.Replicated):
        @raftplug.replicated
        def change(self):
            for rates in RATES.values():
                rates.append(DEFAULT.daily)

    with pytest.raises(errors.ReadOnlyState, match="RATES"):
        Broker().change()
    assert RATES == {"basic": [1]}


def test_entry_before_protocol_9_may_still_change_a_dataclass_constant(monkeypatch):
    monkeypatch.setattr(DEFAULT, "daily", 100)  # Restores it afterwards.
    bank = Driven(Bank)
    bank.machine.effects_for(True, 8)
    assert bank.outcome("call", "", "change", 0, False) is None
    assert DEFAULT.daily == 5_000


def test_dataclass_instance_in_the_class_body_is_refused():
    class Account(raftplug.Replicated):
        limits = Limits()

        @raftplug.replicated
        def raise_limit(self):
            self.limits.daily += 1

    with pytest.raises(
        errors.InvalidArgument, match=r"Account\.limits is not part of the state.*assign it in __init__"
    ):
        Account()


# Comparisons


@total_ordering
@dataclass
class Bid:
    price: int
    bidder: str

    def __lt__(self, other):
        return self.price < other.price


class Book(raftplug.Replicated):
    def __init__(self):
        self.bids = [Bid(5, "first")]

    @raftplug.replicated
    def insert(self, price):
        bisect.insort(self.bids, Bid(price, "later"))
        return [bid.bidder for bid in self.bids]

    @raftplug.replicated
    def is_beaten_by(self, price):
        return self.bids[0] < Bid(price, "later")


def test_tie_is_refused_if_a_derived_comparison_would_decide_it_but_not_if_the_classes_own_does():
    book = Book()
    assert (book.is_beaten_by(5), book.is_beaten_by(6)) == (False, True)
    with pytest.raises(TypeError, match="make __eq__ compare the same fields as __lt__"):
        book.insert(5)
    assert book.insert(4) == ["later", "first"]


def test_entry_before_protocol_9_still_decides_a_tie_by_the_derived_comparison():
    book = Driven(Book)
    book.machine.effects_for(True, 8)
    assert book.outcome("call", "", "insert", 5) == ["later", "first"]


# Time zones


class Summer(tzinfo):
    """A zone with daylight saving time, which nevertheless has an offset for `None`."""

    def utcoffset(self, moment):
        return timedelta(hours=2 if moment and 3 < moment.month < 11 else 1)


class Fixed(tzinfo):
    def utcoffset(self, moment):
        return timedelta(hours=1)


class Calendar(raftplug.Replicated):
    @raftplug.replicated
    def echo(self, value):
        return value

    @raftplug.replicated
    def start(self, emits=False):
        self.has_started = True
        return logged.emit(self.peek()) if emits else self.peek()

    def peek(self):
        return [datetime(2030, 1, 5, tzinfo=Summer())]


def test_argument_that_would_lose_its_daylight_saving_rules_is_refused_by_the_caller():
    from dateutil import tz

    berlin = tz.gettz("Europe/Berlin")
    for calendar in (Calendar(), raftplug.testing.objects(Calendar)["a"]):
        for value in (
            datetime(2030, 1, 5, tzinfo=Summer()),
            datetime(2030, 7, 5, tzinfo=berlin),
            time(9, tzinfo=berlin),
        ):
            with pytest.raises(errors.InvalidTransition, match=r"use zoneinfo\.ZoneInfo"):
                calendar.echo({"at": value})
        for zone in (Fixed(), tz.tzutc(), tz.gettz("Asia/Tokyo"), UTC, timezone.max, ZoneInfo("Europe/Berlin")):
            assert calendar.echo(datetime(2030, 1, 5, tzinfo=zone)) == datetime(2030, 1, 5, tzinfo=zone)


def test_result_that_would_lose_its_daylight_saving_rules_fails_its_call_from_protocol_9_on():
    calendar = Driven(Calendar)
    calendar.at.history_bytes = 1_000
    for request in (["call", "", "start"], ["call", "", "start", True], ["read", "", "peek"]):
        assert calendar.outcome(*request)[0] == "InvalidTransition"
    assert not hasattr(calendar.machine.subject, "has_started")
    calendar.machine.effects_for(True, 8)
    assert calendar.outcome("call", "", "start") == [{"~datetime": "2030-01-05T00:00:00+01:00"}]


# Exceptions


@dataclass
class Course:
    requires: list


class Lecture:
    def __init__(self, requires):
        self.requires = requires


class Full(Exception):
    pass


class Described(Full):
    def __str__(self):
        return f"{self.args[0]} is full"


class Brief(Full):
    def __str__(self):
        return f"it requires {len(self.args[0].requires)} others"


class School(raftplug.Replicated):
    types = raftplug.Types(Lecture)

    def __init__(self):
        self.courses, self.lectures = [], []
        for _ in range(40):
            self.courses.append(Course(list(self.courses)))
            self.lectures.append(Lecture(list(self.lectures)))

    @raftplug.replicated
    def enroll(self, form):
        raise [Full(self.courses[-1]), Described(self.courses[-1]), Brief(self.courses[-1]), Full(self.lectures[-1])][
            form
        ]

    @raftplug.replicated
    def enroll_later(self, form):
        logged.call_later(1, self.enroll, form)


@pytest.mark.parametrize(
    ("form", "text"), [(0, "linked objects"), (1, "linked objects"), (2, "39 others"), (3, "Lecture")]
)
def test_exception_with_linked_objects_fails_only_its_call_or_timer(form, text):
    school = Driven(School)
    for _ in range(2):  # The second call gets the stored outcome.
        try:
            message = school.apply({calls.ONCE: ["key", 60, ["enroll", form]]})
        except Exception as raised:  # pytest would format it.
            message = message_of(raised)
        assert text in message
    school.call("", "enroll_later", form)
    school.sleep(1)
    ((*_, error, _),), _ = school.machine.query({calls.TIMER_FAILURES: ["", 10]})
    assert text in error


# New groups, and stored data


class Counter:
    def __init__(self):
        self.count = 0

    @raftplug.replicated
    def add(self):
        self.count += 1
        return self.count


class Inner(raftplug.Replicated):
    def __init__(self):
        self.minimum = defaultdict(lambda: 5)


class Outer(raftplug.Replicated):
    def __init__(self):
        self.inner = Inner()

    @raftplug.replicated
    def touch(self):
        self.is_touched = True


@pytest.mark.parametrize(("kind", "text"), [(Counter, r"Counter\(raftplug\.Replicated\)"), (Outer, "cannot be stored")])
def test_new_group_is_refused_if_a_failed_call_would_keep_its_changes(kind, text, tmp_path):
    for _ in range(2):  # The first attempt does not make it an existing group.
        with pytest.raises(errors.InvalidArgument, match=text), node(kind(), tmp_path):
            pass


@pytest.mark.slow
def test_group_without_the_base_class_can_still_replace_a_node_and_be_restored(tmp_path):
    with Deployment(tmp_path, {"a": Counter}) as cluster:
        with founded_earlier():
            assert cluster.start().client().propose(["add"]) == 1
        cluster.sleep(1)  # The nodes announce their cluster.
        cluster.replace_volume("n3")
        cluster.until(lambda: cluster.has_caught_up("n3"))
        assert cluster.client().propose(["add"]) == 2
        back_up(cluster, tmp_path / "backup", ["a"])
        assert restore(cluster, "past", tmp_path / "backup").exit_code == 0
        with started(cluster, "past", {"a": Counter}) as restored:
            assert restored.propose(["add"]).result(30) == 3


@pytest.mark.slow
def test_group_that_is_added_to_a_cluster_waits_until_its_class_has_the_base_class(tmp_path):
    corrected = type(raftplug.Replicated)("Counter", (Counter, raftplug.Replicated), {})
    with Deployment(tmp_path, {"a": corrected}) as cluster:
        cluster.start().client().propose(["add"])
        cluster.roll(groups={"a": corrected, "b": Counter})
        cluster.sleep(3)
        status = cluster.nodes["n1"].status("b")
        assert status["waiting"] and "Counter(raftplug.Replicated)" in str(status["problem_details"])
        cluster.roll(groups={"a": corrected, "b": corrected})
        assert cluster.client("b").propose(["add"], 30) == 1


def test_proxy_and_unit_test_refuse_those_classes_too():
    with pytest.raises(errors.InvalidArgument, match=r"Counter\(raftplug\.Replicated\)"), VirtualCluster(Counter):
        pass
    with pytest.raises(errors.InvalidArgument, match=r"Counter\(raftplug\.Replicated\)"):
        raftplug.proxy(Counter, None)
    with pytest.raises(errors.InvalidArgument, match=r"cannot be stored.* create it in Outer\.__init__"):
        Outer().touch()


APP = """
import itertools, sys, raftplug
from collections import defaultdict
from dataclasses import dataclass

@dataclass
class Limits:
    daily: int = 100

class App{base}:
    {member}
    def __init__(self):
        self.count = 0
        {init}

    @raftplug.replicated
    def add(self):
        self.count += 1
        {add}
        return self.count
"""
RIGHT = {"base": "(raftplug.Replicated)", "member": "", "init": "", "add": ""}
REFUSED = {
    "hazard": ({"add": "self.program = len(sys.argv)"}, {"add": "self.program = 0"}),
    "class body": ({"member": "limits = Limits()", "add": "self.limits.daily"}, {"init": "self.limits = Limits()"}),
    "counter": (
        {"init": "self.ids = defaultdict(itertools.count().__next__)", "add": "self.ids[self.count]"},
        {
            "member": "def _next(self): self.last += 1; return self.last",
            "init": "self.last = 100; self.ids = defaultdict(self._next)",
            "add": "self.ids[self.count]",
        },
    ),
    "no base class": ({"base": ""}, {}),
}


@pytest.mark.slow_cases
@pytest.mark.parametrize(("refused", "corrected"), REFUSED.values(), ids=REFUSED)
def test_killed_group_whose_class_is_refused_reaches_the_corrected_class(refused, corrected, load, tmp_path):
    def add(edition, directory, then=lambda: None):
        kind = load(app=APP.format(**RIGHT | edition)).App
        with node(kind(), tmp_path / directory) as running:
            count = running.propose(["add"]).result(30)
            then()
        return count

    # An earlier release ran the class.  A copy of its live directory is what SIGKILL would leave.
    with pytest.MonkeyPatch.context() as patch, founded_earlier():
        patch.setenv(ACCEPT, "1")
        add(refused, "live", lambda: shutil.copytree(tmp_path / "live", tmp_path / "killed"))

    with pytest.MonkeyPatch.context() as patch:
        if "base" not in refused:
            with pytest.raises(errors.InvalidArgument, match=f"unchanged code and {ACCEPT}=1"):
                add(refused, "killed")
            patch.setenv(ACCEPT, "1")
        with pytest.raises(errors.InvalidArgument):
            add(refused, "new")
        assert add(refused, "killed") == 2
    assert add(corrected, "killed") == 3


@pytest.mark.slow
@pytest.mark.process
@pytest.mark.parametrize("refused", [refused for refused, _ in REFUSED.values()], ids=REFUSED)
def test_plugins_check_reports_a_refused_class(refused, tmp_path):
    (tmp_path / "app.py").write_text(APP.format(**RIGHT | refused))
    command = [sys.executable, "-m", "raftplug", "plugins", "check", "--machine", "app:App"]
    done = subprocess.run(command, cwd=tmp_path, env=os.environ, capture_output=True, text=True, check=False)
    assert done.returncode
    assert ("raftplug.Replicated" if "base" in refused else ACCEPT) in done.stdout + done.stderr
