"""Tests for the plan that `raftplug rehearse` prints: a summary of how a migration would change the stored state."""

import copy
import enum
import json
import random
from collections import deque
from dataclasses import dataclass
from decimal import Decimal

import pydantic
import pytest
from click.testing import CliRunner

import raftplug
from raftplug.classes.evolution import history
from raftplug.classes.evolution.own_code import OwnCode
from raftplug.classes.stored.values import Instance, Pairs, Scalar, Secret
from raftplug.cli import main
from raftplug.cli.commands.rehearse import _change_lines
from raftplug.offline.rehearsal.plan import MOST_PATHS, OTHER_PATHS, Plan
from raftplug.testing import VirtualCluster


class Status(enum.Enum):
    OPEN = 1


@dataclass
class Line:
    price: int | Decimal


class Wallet(raftplug.Replicated):
    def __init__(self):
        self.cents = 0
        self.lines = []
        self.status = "OPEN"

    @raftplug.replicated
    def add(self, cents):
        self.cents += cents
        self.lines.append(Line(cents))


class Zeroed(Wallet):
    version = 2

    def __init__(self):
        super().__init__()
        self.limit = 5

    def migrate(self, old_version):
        self.cents = 0
        self.status = Status.OPEN
        for line in self.lines:
            line.price = Decimal(line.price) / 100


class Failing(Wallet):
    version = 2

    def migrate(self, old_version):
        if self.cents < 25:
            raise ValueError("frequent" if self.cents < 24 else "rare")
        self.cents = 0


def backup_of(path, is_keyed, calls):
    with VirtualCluster(raftplug.keyed(Wallet) if is_keyed else Wallet) as cluster:
        for key, cents in calls:
            cluster.client.propose({"key": key, "call": ["add", cents]} if is_keyed else ["add", cents])
        cluster.client.backup(path)
    return path


def rehearse(path, name, *options):
    return CliRunner().invoke(main, ["rehearse", str(path), "--machine", f"{__name__}:{name}", *options])


def changes(before, after):
    plan = Plan()
    plan.compare(None, Instance("", before), Instance("", after))
    return {f"{change.kind} {change.path}": change for change in plan.changes()}


@pytest.mark.slow_cases
@pytest.mark.parametrize("is_keyed", [False, True])
def test_migration_plan_reports_counts_types_sums_and_examples_for_each_changed_field(is_keyed, tmp_path):
    path = backup_of(tmp_path / "b", is_keyed, [("a", 150), ("a", 25), ("b", 1)])
    assert "no differences" in rehearse(path, "Wallet").stdout
    assert "int -> int, sum 176 -> 0" in rehearse(path, "Zeroed").stdout
    (group,) = json.loads(rehearse(path, "Zeroed", "--json").stdout)["groups"]
    cents, limit, price, status = group["plan"]
    assert (cents["path"], limit["kind"], limit["before"]) == ("cents", "added", None)
    assert list(status["after"]["types"]) == ["Status"]
    assert price == {
        "path": "lines[*].price",
        "kind": "changed",
        "objects": 2 if is_keyed else 1,
        "values": 3,
        "example_key": "a" if is_keyed else None,
        "example_path": "lines[0].price",
        "before": {"types": {"int": 3}, "sum": "176", "example": 150},
        "after": {"types": {"Decimal": 3}, "sum": "1.76", "example": "1.5"},
    }


@pytest.mark.slow
def test_frequent_migration_error_hides_neither_a_rare_error_nor_the_plan(tmp_path):
    path = backup_of(tmp_path / "b", True, [(f"k{cents:02}", cents) for cents in range(1, 26)])
    done = rehearse(path, "Failing")
    assert done.exit_code == 1
    assert "ValueError: rare" in done.stderr
    assert "without 24 failed objects" in done.stdout and "sum 25 -> 0" in done.stdout
    (group,) = json.loads(rehearse(path, "Failing", "--json").stdout)["groups"]
    assert list(group["obstacles"].values()) == [23, 1]


@pytest.mark.parametrize(
    "other",
    [{"pin": Secret("x")}, {"pin": " 4711"}, {"code": 4711}, {"url": ["a:4711@b"]}, {"by": Pairs([("4711", 1)])}],
)
def test_plan_hides_a_value_that_is_secret_before_or_after_the_migration(other):
    secret = {"pin": Secret("4711")}
    for found in (changes(secret, other), changes(other, secret)):
        assert found and "4711" not in repr(found)


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ({"token": "t4711"}, {"token": "", "vault": Secret("v1:t4711")}),
        ({"token": "t4711"}, {"vault": Secret("its hash")}),
        ({"pin": 4711}, {"vault": Secret("v1:4711")}),
        ({"vault": Secret("1174t")}, {"reversed": "t4711"}),
        ({"token": "t4711", "vault": Secret("v1:T4711")}, {"vault": Secret("v1:T4711")}),
    ],
)
def test_plan_hides_a_value_from_which_a_secret_may_have_been_derived(before, after):
    assert "4711" not in repr(changes(before, after))


def test_plan_omits_the_breakdown_by_dict_key_if_only_one_key_changed():
    plan = Plan()
    plan.compare(None, *(Instance("A", {"d": Pairs([("net", value)])}) for value in (1, 2)))
    _, example = _change_lines(plan.changes(), is_keyed=False)
    assert example.strip() == 'e.g. d["net"]: 1 -> 2'


def test_a_sum_that_includes_a_secret_is_hidden():
    plan = Plan()
    for code in (1, 4711, 2):
        plan.compare(None, *(Instance("A", {"pin": Secret("4711"), "code": value}) for value in (0, code)))
    (change,) = plan.changes()
    assert change.after.sum == "**********"


def test_plan_shows_a_cleared_secret_as_none():
    plan = Plan()
    plan.compare(None, Instance("A", {"pin": Secret("4711")}), Instance("A", {"pin": None}))
    (change,) = plan.changes()
    assert (change.before.example, change.after.example) == ("**********", None)


def test_an_unchanged_secret_hides_no_other_value():
    found = changes({"pin": Secret("4711"), "name": "old"}, {"pin": Secret("4711"), "name": "new"})
    assert found["changed name"].after.example == "new"


class Vault(raftplug.Replicated):
    def __init__(self):
        self.pin = None

    @raftplug.replicated
    def put(self, pin):
        self.pin = pydantic.SecretStr(pin)


class Parsed(Vault):
    version = 2

    def migrate(self, old_version):
        int(self.pin.get_secret_value().upper())


@pytest.mark.slow_cases
@pytest.mark.parametrize("is_keyed", [False, True])
def test_migration_exception_text_is_hidden_if_the_state_has_a_secret(is_keyed, tmp_path):
    with VirtualCluster(raftplug.keyed(Vault) if is_keyed else Vault) as cluster:
        cluster.client.propose({"key": "a", "call": ["put", "hunter2"]} if is_keyed else ["put", "hunter2"])
        cluster.client.backup(tmp_path / "b")
    for options in ([], ["--json"]):
        done = rehearse(tmp_path / "b", "Parsed", *options)
        shown = done.stdout + done.stderr
        assert "ValueError: [text hidden" in shown and "in migrate)" in shown and "hunter2" not in shown.lower()


class Containers(Wallet):
    def __init__(self):
        super().__init__()
        self.added = [set(), frozenset(), (), deque(), []]


@pytest.mark.slow
def test_migration_plan_shows_container_types_such_as_set_tuple_and_deque(tmp_path):
    path = backup_of(tmp_path / "b", False, [("a", 1)])
    assert "set | frozenset | tuple | deque | list" in rehearse(path, "Containers").stdout


@pytest.mark.slow
def test_plan_groups_the_changes_in_a_long_cyclic_linked_list_by_field_instead_of_by_node():
    def ring(size, value):
        nodes = [Instance("Node", {"value": value}) for _ in range(size)]
        for position, node in enumerate(nodes):
            node.fields["next"] = nodes[position - 1]
        return {"head": nodes[0]}

    assert not changes(ring(2000, 1), ring(2000, 1))
    found = changes(ring(2000, 1), ring(1999, 2))
    assert {name: each.values for name, each in found.items()} == {"changed head.next": 1, "changed head.value": 2000}


def test_plan_size_is_bounded_and_excess_paths_are_counted_together():
    assert changes({}, {f"a{n}": 1 for n in range(MOST_PATHS + 7)})[f"added {OTHER_PATHS}"].values == 7
    assert len(repr(changes({}, {"a": ["x" * 10_000] * 1000}))) < 2000


def test_plan_handles_nan_infinity_and_huge_ints_and_distinguishes_numeric_types():
    odd = {"a": [float("nan"), float("inf"), Scalar("~decimal", "sNaN"), Scalar("~int", "f" * 5000)]}
    assert not changes(odd, copy.deepcopy(odd))
    assert changes(odd, {})["dropped a[*]"].before.sum == "NaN"
    assert changes({"a": [1, 1]}, {"a": [True, 1.0]})["changed a[*]"].values == 2


@pytest.mark.slow
def test_plan_sums_add_up_to_the_total_change_for_random_nested_values():
    def tree(rng, depth, numbers):
        if not depth or rng.random() < 0.3:
            numbers.append(rng.randrange(5))
            return numbers[-1]
        items = {name: tree(rng, depth - 1, numbers) for name in rng.sample("abc", rng.randrange(4))}
        return rng.choice([list(items.values()), Pairs(list(items.items())), Instance(rng.choice("AB"), items)])

    for seed in range(300):
        rng = random.Random(seed)
        old, new = [], []
        before = {"a": tree(rng, 4, old)}
        found = changes(before, {"a": tree(rng, 4, new)}).values()
        gained = sum(int(each.after.sum or 0) for each in found if each.after)
        lost = sum(int(each.before.sum or 0) for each in found if each.before)
        assert gained - lost == sum(new) - sum(old), seed
        assert not changes(before, copy.deepcopy(before)), seed


class First(raftplug.Replicated):
    def __init__(self):
        self.cents = 0

    @raftplug.replicated
    def add(self, cents):
        self.cents += cents


class Third(raftplug.Replicated):
    version = 3

    def __init__(self):
        self.balance = 0

    def migrate(self, old_version):
        if old_version == 1:
            self.balance = self.cents

    @raftplug.replicated
    def add(self, cents):
        self.balance += cents


class Second(Third):
    version = 2

    def __init__(self):
        self.cents = 0
        self.balance = 0


@pytest.mark.slow
@pytest.mark.parametrize("is_keyed", [False, True])
def test_plans_for_a_two_step_attribute_rename_match_the_state_after_each_upgrade(is_keyed, tmp_path):
    def machine(kind):
        named = type("App", (kind,), {})
        return raftplug.keyed(named) if is_keyed else named

    steps = [(Second, ["added balance"], {"cents": 7, "balance": 7}), (Third, ["dropped cents"], {"balance": 7})]
    with VirtualCluster(machine(First)) as cluster:
        cluster.client.propose({"key": "a", "call": ["add", 7]} if is_keyed else ["add", 7])
        for number, (kind, planned, exported) in enumerate([*steps, (Third, [], {"balance": 7})]):
            cluster.client.backup(path := tmp_path / str(number))
            (group,) = json.loads(rehearse(path, kind.__name__, "--json").stdout)["groups"]
            assert [f"{each['kind']} {each['path']}" for each in group["plan"]] == planned
            cluster._machine = machine(kind)
            for node in list(cluster.nodes):
                cluster.restart(node)
            cluster.sleep(10)
            assert [each["state"] for each in raftplug.export_objects(cluster.client)] == [exported]


@pytest.mark.slow
@pytest.mark.parametrize("is_keyed", [False, True])
def test_rehearse_lists_all_incompatibilities_of_a_code_change_in_one_run(is_keyed, tmp_path, monkeypatch):
    path = backup_of(tmp_path / "b", is_keyed, [("a", 1), ("b", 2)])

    @dataclass
    class Line:
        price: str
        currency: str

    class Edited(raftplug.Replicated):
        def __init__(self):
            self.balance = 0
            self.lines = []
            self.status = "OPEN"

        @raftplug.replicated
        def add(self, line: Line):
            self.balance += 1
            self.lines.append(line)

    monkeypatch.setitem(globals(), "Edited", Edited)
    (group,) = json.loads(rehearse(path, "Edited", "--json").stdout)["groups"]
    assert list(group["obstacles"].values()) == [2 if is_keyed else 1] * 3, group
    shown = rehearse(path, "Edited").stderr
    assert all(name in shown for name in ("Line.price", "Line.currency", "cents"))


@pytest.mark.slow
@pytest.mark.parametrize("is_keyed", [False, True])
def test_rehearse_warns_about_missing_and_mistyped_fields_that_migrate_left_unchanged(is_keyed, tmp_path, monkeypatch):
    with monkeypatch.context() as patch:
        interface_of = OwnCode._interface

        def without_types(*args):
            interface = interface_of(*args)
            interface.get(history.USAGE, {}).pop("types", None)  # As before protocol 6.
            return interface

        patch.setattr(OwnCode, "_interface", without_types)
        path = backup_of(tmp_path / "b", is_keyed, [("a", 1), ("b", 2)])

    @dataclass
    class Line:
        price: str
        currency: str

    class Forgetful(raftplug.Replicated):
        version = 2
        types = raftplug.Types(Line)
        __init__ = Wallet.__init__

        def migrate(self, old_version):
            pass

        @raftplug.replicated
        def add(self, cents):
            self.cents += cents

    monkeypatch.setitem(globals(), "Forgetful", Forgetful)
    assert "WARNING" not in rehearse(path, "Wallet").stdout
    done = rehearse(path, "Forgetful")
    assert "passed with 2 WARNINGS" in done.stdout and "no differences" not in done.stdout, done.stderr
    assert "lack Line.currency" in done.stderr and "Line.price is annotated as str" in done.stderr


class Tags(raftplug.Replicated):
    def __init__(self):
        self.tags = {"a", "b", "c"}
        self.frozen = frozenset([1, 2, 3])

    @raftplug.replicated
    def add(self, tag):
        self.tags.add(tag)


class FewerTags(Tags):
    version = 2

    def migrate(self, old_version):
        self.tags.discard("a")
        self.frozen = frozenset([0, 1, 2, 3])


@pytest.mark.slow
def test_plan_compares_old_and_new_set_members_by_value_not_by_position(tmp_path):
    with VirtualCluster(Tags) as cluster:
        cluster.client.propose(["add", "d"])
        cluster.client.backup(tmp_path / "b")
    (group,) = json.loads(rehearse(tmp_path / "b", "FewerTags", "--json").stdout)["groups"]
    found = [(change["kind"], change["example_path"], change["values"]) for change in group["plan"]]
    assert found == [("added", "frozen[0]", 1), ("dropped", 'tags["a"]', 1)]
