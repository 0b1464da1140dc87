"""Stored records compare as usual, share no mutable default, and show their true values to `migrate` and exports."""

import sys
import types

import pytest

from raftplug.classes.stored_groups.contents import Contents
from raftplug.errors import ReadOnlyState
from support.carts import Driven

SOURCE = """
import collections, copy, dataclasses, functools, operator, attrs, pydantic
from raftplug import Replicated, Types, logged, replicated, unchecked
{row}
class App(Replicated):
    types = Types(Row)
    version = {version}
    def __init__(self):
        self.rows = []
        {init}
    @replicated
    def add(self):
        self.rows.append({new})
    @replicated
    def change(self):
        {change}
    def read(self):
        return {read}
"""
PLAIN = "class Row:\n    def __init__(self, n): self.n = n\n"
DATACLASS = "@dataclasses.dataclass\nclass Row:\n    n: int\n"
FROZEN = DATACLASS.replace("dataclass\n", "dataclass(frozen=True)\n")
ATTRS = "@attrs.define(slots=False)\nclass Row:\n    n: int\n"
MODEL = "class Row(pydantic.BaseModel, extra='allow'):\n    n: int\n"


def with_notes(row, default):
    """Add an attribute to the constructor of a class, and its default to the body."""
    hook = {DATACLASS: "__post_init__", ATTRS: "__attrs_post_init__"}.get(row)
    head = f"{row}    def {hook}(self):" if hook else f"{row.rstrip()};"
    return f"{head} self.notes = {default}\n    notes = {default}\n"


def app(row, migrate=None, **parts):
    usual = {"version": 2 if migrate else 1, "init": "", "new": "Row(n=1)", "change": "pass", "read": "0"}
    source = SOURCE.format(row=row, **usual | parts)
    if migrate:
        source += f"    def migrate(self, old):\n        if old == 1:\n            {migrate}\n"
    module = sys.modules["faithful"] = types.ModuleType("faithful")
    exec(source, vars(module))  # noqa: S102
    return module.App


@pytest.fixture(params=["single", "keyed"])
def start(request, tmp_path):
    """Return a function that starts a machine whose object "a" has two rows."""

    def started(kind):
        driven = Driven(kind, tmp_path if request.param == "keyed" else None)
        driven.call("a", "add")
        driven.call("a", "add")
        return driven

    yield started
    del sys.modules["faithful"]


@pytest.mark.slow_cases
@pytest.mark.parametrize(
    ("row", "old", "new"),
    [
        (DATACLASS, "    def __post_init__(self): self.cents = 100\n", "Row(n=1)"),
        (FROZEN, "    def __post_init__(self): object.__setattr__(self, 'cents', 100)\n", "Row(n=1)"),
        (ATTRS, "    def __attrs_post_init__(self): self.cents = 100\n", "Row(n=1)"),
        (MODEL, "", "Row(n=1, cents=100)"),
        (MODEL.replace("extra", "frozen=True, extra"), "", "Row(n=1, cents=100)"),
    ],
)
def test_migrate_sees_the_stored_value_of_a_newly_declared_field(start, row, old, new):
    driven = start(app(row + old, new=new))
    migrate = "self.rows = [Row(n=1, cents=row.cents + 1) for row in self.rows] + self.rows"
    driven.restart(app(row + "    cents: int = 0\n", migrate, read="[row.cents for row in self.rows]"))
    driven.restart()
    driven.upgrade()
    driven.restart()
    assert driven.read("a", "read") == [101, 101, 100, 100]


@pytest.mark.slow_cases
def test_migrate_sees_a_new_field_value_that_was_written_during_the_rollout(start):
    change = "if logged.version() == 1: self.rows[0].cents = 100"  # Other calls would await the migration.
    driven = start(app(DATACLASS, change=change))
    row = DATACLASS + "    cents: int = 0\n"
    driven.restart(
        app(row, "for row in self.rows: row.cents += 1", change=change, read="logged.version() and self.rows[0].cents")
    )
    driven.call("a", "change")
    driven.upgrade()
    assert driven.read("a", "read") == 101


@pytest.mark.slow_cases
@pytest.mark.parametrize("row", [PLAIN, DATACLASS, ATTRS])
@pytest.mark.parametrize(("default", "path"), [("[]", ""), ("([],)", "[0]"), ("collections.defaultdict(list)", "[0]")])
def test_each_stored_object_gets_a_separate_copy_of_a_mutable_class_body_default(start, row, default, path):
    driven = start(app(row))
    parts = {
        "change": f"operator.iadd(self.rows[0].notes{path}, [3])",
        "read": f"[row.notes{path} for row in self.rows]",
    }
    for expected in ([3], [3, 3]):
        driven.restart(app(with_notes(row, default), **parts))
        driven.call("a", "change")
        assert driven.read("a", "read") == [expected, []]


MEMO = """
    {name} = {empty}
    table = [1]
    def forget(self): self.{name} = {empty}
    @unchecked
    def square(self, n):
        while len(self.{name}) <= n:
            size = len(self.{name})
            self.{name}.{add}
        return self.{name}[n]
"""


@pytest.mark.slow_cases
@pytest.mark.parametrize("row", [PLAIN, FROZEN])
@pytest.mark.parametrize("name", ["_memo", "memo"])
@pytest.mark.parametrize(("empty", "add"), [("{}", "update({size: size**2})"), ("[]", "append(size**2)")])
def test_class_level_caches_and_lookup_tables_stay_shared_and_are_not_stored(start, row, name, empty, add):
    use = "[self.rows[0].square({}), Row(n=1).square({}), self.rows[0].table is Row.table]"
    row += MEMO.format(name=name, empty=empty, add=add)
    driven = start(app(row, change="return " + use.format(2, 3), read=use.format(4, 5)))
    assert driven.call("a", "change") == [4, 9, True]
    assert driven.read("a", "read") == [16, 25, True]
    (stored,) = Contents(iter(driven.snapshot())).objects()
    assert stored.state(False) == {"rows": [{"n": 1}] * 2}


@pytest.mark.slow_cases
@pytest.mark.parametrize("migrate", [None, "pass"])
@pytest.mark.parametrize("row", [ATTRS, ATTRS.replace("False", "True")])
def test_mutable_attrs_class_gains_fields_with_defaults_that_survive_a_rollback(start, row, migrate):
    driven = start(app(row))
    edited = row + "    fee: int = 4\n    notes: list = attrs.Factory(list)\n"
    parts = {
        "change": "self.rows[0].notes.append(3); self.rows[0].fee += 1",
        "read": "[[row.fee, row.notes] for row in copy.deepcopy(self.rows)]",
    }
    driven.restart(app(edited, migrate, **parts))
    driven.call("a", "change")
    driven.restart(app(row, change="self.rows[0].n += 1"))  # A rollback keeps the values.
    driven.call("a", "change")
    driven.restart(app(edited, migrate, **parts))
    if migrate:
        driven.upgrade()
    assert driven.read("a", "read") == [[5, [3]], [4, []]]


@pytest.mark.slow
def test_large_class_body_default_is_copied_per_object_if_init_also_assigns_it(start):
    driven = start(app(PLAIN))
    row = PLAIN.rstrip() + "; self.days = [0] * 2000\n    days = [0] * 2000\n"
    driven.restart(app(row, change="self.rows[0].days[7] = 3", read="[sum(row.days) for row in self.rows]"))
    driven.call("a", "change")
    driven.restart()
    assert driven.read("a", "read") == [3, 0]


def test_failed_call_discards_its_changes_to_a_copied_class_body_default(start):
    driven = start(
        app(
            with_notes(PLAIN, "[]"),
            change="operator.iadd(self.rows[0].notes, [3]); 1 / 0",
            read="self.rows[0].notes",
        )
    )
    assert driven.outcome("call", "a", "change")[0] == "ZeroDivisionError"
    assert driven.read("a", "read") == []


def test_class_level_table_that_calls_only_read_follows_code_edits(start):
    change = "return self.rows[0].rates['tea']"
    driven = start(app(PLAIN + "    rates = {'tea': 7}\n", change=change))
    assert driven.call("a", "change") == 7
    driven.restart(app(PLAIN + "    rates = {'tea': 9}\n", change=change))
    assert driven.call("a", "change") == 9


@pytest.mark.slow_cases
@pytest.mark.parametrize("target", ["Row(n=1)", "self.rows[0]"])
@pytest.mark.parametrize("row", [PLAIN, FROZEN])
def test_mutating_a_shared_class_level_list_raises_read_only_state(start, row, target):
    change = f"operator.iadd({target}.notes, [3])"
    driven = start(app(row + "    notes = []\n", change=change, read="self.rows[1].notes"))
    with pytest.raises(ReadOnlyState, match="notes"):
        driven.call("a", "change")
    assert driven.read("a", "read") == []


def test_mutating_a_class_level_default_list_through_copy_copy_raises_read_only_state(start):
    driven = start(app(PLAIN))
    change = "copy.copy(self.rows[0]).notes.append(3)"
    driven.restart(app(with_notes(PLAIN, "[]"), change=change, read="self.rows[1].notes"))
    with pytest.raises(ReadOnlyState, match=r"Row\.notes"):
        driven.call("a", "change")
    assert driven.read("a", "read") == []


@pytest.mark.slow_cases
@pytest.mark.parametrize("last_version", [2, 3])
@pytest.mark.parametrize("row", [PLAIN, DATACLASS, ATTRS, MODEL])
def test_export_omits_the_old_names_of_renamed_attributes(start, row, last_version):
    def having(*names):
        if row == PLAIN:
            return row.rstrip() + "".join(f"; self.{name} = 5" for name in names)
        return row + "".join(f"    {name}: int = 5\n" for name in names)

    migrate = "self.balance = self.cents\n            for row in self.rows: row.cost = row.price"
    driven = start(app(having("price"), init="self.cents = 100"))
    driven.restart(app(having("price", "cost"), migrate, init="self.cents = self.balance = 0"))
    driven.upgrade()
    driven.sleep(10)
    driven.restart(app(having("cost"), migrate, init="self.balance = 0", version=last_version))
    if last_version == 3:
        driven.upgrade()
        driven.sleep(10)
    for _ in range(2):  # Before and after a sweep.
        (stored,) = Contents(iter(driven.snapshot())).objects()
        assert stored.state(False)["cents"] == 100
        assert stored.without_superseded().state(False) == {"rows": [{"n": 1, "cost": 5}] * 2, "balance": 100}
        driven.sleep(10)


@pytest.mark.slow_cases
@pytest.mark.parametrize(
    ("getter", "exported"), [("self.n", {"n": 1}), ("vars(self).get('total')", {"n": 1, "total": 5})]
)
def test_export_omits_a_value_replaced_by_a_property_unless_the_property_reads_it(start, getter, exported):
    driven = start(app(PLAIN.rstrip() + "; self.total = 5"))
    row = f"{PLAIN}    @property\n    def total(self): return {getter}\n"
    driven.restart(app(row, "pass", read="self.rows[0].total"))
    driven.upgrade()
    driven.sleep(10)  # A keyed object cannot be exported until the sweep has migrated it.
    (stored,) = Contents(iter(driven.snapshot())).objects()
    assert stored.without_superseded().state(False) == {"rows": [exported] * 2}


COMPARED = """
    def _is_like(self, other): return {test}
    def __eq__(self, other): return self._is_like(other) and self.n == other.n
    def __lt__(self, other): return self.n < other.n if self._is_like(other) else NotImplemented
    def __hash__(self): return hash((type(self), self.n))

def compared(rows):
    rows = [*rows, Row(n=1), Row(n=2)]
    pairs = [(a, b) for a in rows for b in rows]
    return [[a == b, a != b, a < b, a > b, a in [b], a in {{b}}, isinstance(a, type(b)), a == 1] for a, b in pairs]
"""


@pytest.mark.slow_cases
@pytest.mark.parametrize("row", [PLAIN, DATACLASS, ATTRS.replace("False", "True"), MODEL])
@pytest.mark.parametrize(
    "test", ["type(self) is type(other)", "isinstance(other, type(self))", "type(other) == self.__class__"]
)
def test_stored_objects_compare_and_hash_like_untracked_objects(start, row, test):
    driven = start(
        app(row + COMPARED.format(test=test), change="return compared(self.rows)", read="compared(self.rows)")
    )
    module = sys.modules["faithful"]
    expected = module.compared([module.Row(n=1), module.Row(n=1)])
    assert driven.call("a", "change") == expected
    assert driven.read("a", "read") == expected


@pytest.mark.slow_cases
@pytest.mark.parametrize("test", ["type(self) is type(other)", "isinstance(other, type(self))"])
def test_under_protocol_5_an_eq_that_compares_types_finds_a_stored_object_unequal_to_a_new_one(start, test):
    driven = start(app(PLAIN + COMPARED.format(test=test), change="return Row(n=1) in self.rows"))
    driven.machine.effects_for(True, 5)
    assert driven.call("a", "change") is False
