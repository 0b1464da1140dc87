"""Tests for upgrades (a higher `version`), edits (a code change with the same `version`) and rollbacks.

An upgrade gives the state everything that a new group has, or changes nothing.  Most tests run twice: with logged
schemas ("shapes"), and with the older rules that fill in defaults on load ("filling").  A seal is a log entry with
agreed checksums; a group without seals behaves like release 0.3.0.
"""

import enum
import uuid
from collections import defaultdict, namedtuple
from contextlib import nullcontext
from dataclasses import field, make_dataclass
from fractions import Fraction

import attrs
import pydantic
import pytest

import raftplug
from raftplug import errors, logged
from raftplug.classes.evolution.additions import is_pure
from raftplug.classes.tracking.carried import reached
from raftplug.machine.adapters import MigrationFailed, driven
from raftplug.machine.apply_context import ApplyContext, Tick
from raftplug.machine.state_machine import Snapshot
from raftplug.testing import advance
from support import plain_classes
from support.plain_classes import CLASSES, Color, Item, Plain, Point, graph

EARLIER = pytest.mark.parametrize("rules", ["filling"], indirect=True)
"""Marks a test of behavior that only a state without a logged schema has."""
_logs_shapes = [False]


@pytest.fixture(autouse=True, params=["shapes", "filling"])
def rules(request):
    _logs_shapes[0] = request.param == "shapes"


def leading(subject):
    if _logs_shapes[0]:
        driven(subject).apply_schema(driven(subject).own_schema(), ApplyContext())
    return subject


def snapshot_of(subject):
    return plain_classes.snapshot_of(subject if driven(subject).has_schema() else leading(subject))


def body_of(subject):
    """Return the bytes to compare.  With schemas, omit the checksum: a rollback is a log entry, and changes it."""
    return driven(subject).state.dump() if _logs_shapes[0] else snapshot_of(subject)


def restored(kind, data):
    return leading(plain_classes.restored(kind, data))


def upgrade(subject, seconds=0):
    at = ApplyContext()
    at.set_tick(Tick(seconds * 10**6, 10**15, b"12345678", subject.version + 1))
    driven(subject).upgraded(at)
    return subject


def ledger(number, has_field=False):
    entry = make_dataclass("Entry", ["amount", *[("note", str, "")] * has_field])

    class Ledger(raftplug.Replicated):
        version = number
        types = raftplug.Types(entry)

        def __init__(self):
            self.entries, self.fault = {}, "None"
            if number > 1:
                self.steps = []

        @raftplug.replicated
        def add(self, name, fault="None"):
            self.entries[name], self.fault = entry(1), fault
            logged.call_later(5, self.add, name)
            if number > 1:
                self.steps.append(name)

        if number > 1:

            @raftplug.unchecked
            def migrate(self, old_version):
                self.steps.append(old_version)
                self.entries["a"] = self.entries.pop("a")
                logged.cancel(1)
                logged.call_later(1, self.add, "c")
                if old_version == 2:
                    self.last = eval(self.fault)  # noqa: S307

    return Ledger


def observed(subject):
    machine = driven(subject)
    return graph(dict(vars(subject))), snapshot_of(subject), machine.digest(), machine.due(), machine.take_effects()


@pytest.mark.slow_cases
@pytest.mark.parametrize("has_field", [False, True])
@pytest.mark.parametrize(
    ("fault", "text"),
    [("(", r"SyntaxError.*\(at test_migration.py:\d+ in migrate\)"), ("object()", "object cannot be stored")],
)
def test_failed_migrate_step_undoes_the_whole_upgrade_and_a_retry_succeeds(has_field, fault, text):
    first = ledger(1)()
    first.add("a")
    tried, untried = (restored(ledger(3, has_field), snapshot_of(first)) for _ in range(2))
    for each in (tried, untried):
        each.add("b", fault)
    with pytest.raises(MigrationFailed, match=f"Ledger from version 2 to 3 failed.*{text}") as failed:
        upgrade(tried)
    assert failed.value.__cause__ is not None and observed(tried) == observed(untried)
    for each in (tried, untried):
        each.add("d")
    assert observed(tried) == observed(untried)
    assert observed(upgrade(tried)) == observed(upgrade(untried)) and tried.steps == [1, 2]


def test_failed_upgrade_from_a_plain_class_to_a_replicated_subclass_leaves_the_state_unchanged():
    subject, stored = ledger(3)(), Snapshot(1, 1, {"entries": {"a": 1, "b": 2}, "fault": "1 / 0"})
    driven(subject).set_snapshot(stored)
    with pytest.raises(MigrationFailed, match="ZeroDivisionError"):
        upgrade(subject)
    assert driven(subject).stream_snapshot(1, 1) is None
    assert graph(driven(subject).create_snapshot(1, 1).data) == graph(stored.data)


def test_oserror_in_migrate_propagates_instead_of_becoming_migration_failed():
    first = ledger(1)()
    first.add("a", "open('')")
    with pytest.raises(FileNotFoundError):
        upgrade(restored(ledger(3), snapshot_of(first)))


def edition(initial="", *kinds, number=1, migration=None, methods=()):
    """Return a class whose `__init__`, calls and `migrate` execute the given statements, with `s` as `self`."""

    @raftplug.unchecked
    def execute(s, code):
        exec(code, {**globals(), **{each.__name__: each for each in (defaultdict, *kinds)}, "s": s})  # noqa: S102

    members = {name: lambda s, name=name: s.rows.append(name) for name in methods}
    if migration is not None:
        members["migrate"] = lambda s, old_version: execute(s, migration)
    members.update(version=number, types=raftplug.Types(*CLASSES, *kinds))
    members.update(__init__=lambda s: execute(s, f"s.rows = []\n{initial}"))
    return type("App", (raftplug.Replicated,), {**members, "run": raftplug.replicated(lambda s, c: execute(s, c))})


def deployed(old, kind):
    return upgrade(restored(kind, snapshot_of(old)))


def with_row(row):
    subject = edition("", row)()
    subject.run("s.rows += [Row(id=1), Row(id=2)]")
    return subject


DEPLOYMENTS = pytest.mark.parametrize("how", [{}, {"number": 2}, {"number": 2, "migration": ""}], ids=str)


@pytest.mark.slow_cases
@DEPLOYMENTS
def test_new_attribute_that_init_aliases_to_an_old_attribute_refers_to_the_stored_object(how):
    initial = "s.old = {'a': Item('a')}"
    kind = edition(f"{initial}; s.view = Plain(s.rows); s.parts = (s.old['a'].parts,); s.x = s.y = []", **how)
    old, new = edition(initial)(), kind()
    for each in (old, new):
        each.run("s.rows.append(1)")
    assert graph(dict(vars(deployed(old, kind)))) == graph(dict(vars(new)))


@pytest.mark.slow
@DEPLOYMENTS
def test_deployment_starts_only_the_new_init_timers_and_their_ids_can_be_cancelled(how):
    initial, methods = "logged.call_later(1, s._old)", ("_old", "_new", "_other")
    old = edition(initial, methods=methods)()
    advance(old, 2)
    old.run("logged.call_later(9, s._other)")
    kind = edition(f"{initial}; s.timer = logged.call_later(5, s._new)", methods=methods, **how)
    fired, cancelled = deployed(old, kind), deployed(old, kind)
    cancelled.run("logged.cancel(s.timer)")
    for each in (fired, cancelled):
        advance(each, 60)
    assert (fired.rows, cancelled.rows) == (["_old", "_new", "_other"], ["_old", "_other"])
    assert driven(deployed(fired, kind)).due() is None


@pytest.mark.slow_cases
@pytest.mark.parametrize("migration", ["", "logged.call_later(5, s._new)"])
def test_new_init_timer_runs_once_and_its_delay_starts_at_the_upgrade(migration):
    kind = edition("logged.call_later(5, s._new)", methods=["_new"], number=2, migration=migration)
    subject = restored(kind, snapshot_of(edition()()))
    assert driven(subject).due() is None and driven(upgrade(subject, 100)).due() == 105 * 10**6
    advance(subject, 200)
    assert subject.rows == ["_new"]


@pytest.mark.slow_cases
def test_new_init_timer_runs_only_once_across_rollbacks_and_redeployments():
    kind = edition("logged.call_later(5, s._new)", methods=["_new"])
    subject = kind()
    for _ in range(2):
        subject = deployed(deployed(subject, edition()), kind)
        advance(subject, 9)
    assert subject.rows == ["_new"]


@pytest.mark.slow
@DEPLOYMENTS
@pytest.mark.parametrize("options", [{}, {"slots": True}, {"frozen": True}], ids=str)
def test_new_field_from_a_default_factory_is_rolled_back_when_a_call_fails(how, options):
    more = field(default_factory=lambda: ([Color.RED], Point(1, []), Plain([]), Item("a")))
    row = make_dataclass("Row", ["id", ("more", object, more)], **options)
    subject = deployed(with_row(make_dataclass("Row", ["id"], **options)), edition("", row, **how))
    with pytest.raises(ZeroDivisionError):
        subject.run("a, b, c, d = s.rows[0].more; a.clear(); b.y.append(1); c.parts = d.name = 1; 1 / 0")
    assert graph([each.more for each in subject.rows]) == graph([row(1).more, row(2).more])


@pytest.mark.slow
def test_upgrade_fills_a_new_field_from_logged_uuid4_but_not_from_uuid_uuid4(caplog):
    def upgraded(module):
        row = make_dataclass("Row", ["id", ("key", object, field(default_factory=module.uuid4))])
        kind = edition("", row, number=2, migration="s.rows[0].key = 0")
        return deployed(with_row(make_dataclass("Row", ["id"])), kind)

    one, other = upgraded(logged), upgraded(logged)
    assert one.rows[0].key == 0 and one.rows[1].key.version == 4 and snapshot_of(one) == snapshot_of(other)
    with pytest.raises(MigrationFailed, match=r"lack Row\.key") if _logs_shapes[0] else nullcontext():
        upgraded(uuid)
    assert _logs_shapes[0] or "without the field Row.key" in caplog.text


@pytest.mark.slow
@DEPLOYMENTS
@pytest.mark.parametrize("had_one", [False, True])
def test_stored_pydantic_models_get_newly_declared_private_attributes(how, had_one):
    def model(is_new):
        class Row(pydantic.BaseModel):
            id: int
            if had_one or is_new:
                _count: int = 3
            if is_new:
                _seen: list = pydantic.PrivateAttr(default_factory=list)

        return Row

    subject = deployed(with_row(model(False)), edition("", model(True), **how))
    subject.run("s.rows[0]._seen.append(s.rows[0]._count)")
    assert [each._seen for each in subject.rows] == [[3], []]


def row_class(form, *fields):
    if form in ("ignore", "forbid", "allow"):
        config = {"extra": form, "validate_assignment": True}
        return pydantic.create_model("Row", __config__=config, id=(int, ...), **dict.fromkeys(fields, (object, None)))
    return make_dataclass("Row", ["id", *((each, object, None) for each in fields)], **{form: True})


@pytest.mark.slow
@pytest.mark.parametrize("form", ["eq", "slots", "frozen", "ignore", "forbid", "allow"])
def test_a_rollback_keeps_the_attributes_and_fields_that_an_edit_added(form, caplog):
    old = edition("", row_class(form))
    new = edition("s.counts = defaultdict(lambda: 7)", row_class(form, "note"), methods=["added"])
    subject = new()
    subject.run("s.rows.append(Row(id=1, note=['kept'])); s.counts['a'] += 1")
    subject = deployed(deployed(subject, old), old)
    subject.run("s.rows.append(Row(id=2))" + "; s.rows[0].id = 3" * (form != "frozen"))
    if hasattr(subject.rows[0], "model_dump"):
        assert subject.rows[0].model_dump() == {"id": 3} | ({"note": ["kept"]} if form == "allow" else {})
    subject = deployed(subject, new)
    assert [each.note for each in subject.rows] == [["kept"], None]
    assert (subject.counts["a"], subject.counts["b"]) == (8, 7)
    assert "App.counts, Row.note, which this code lacks" in caplog.text and "version" not in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize(("note", "options"), [("note", {}), (("note", str, ""), {"frozen": True, "slots": True})])
def test_removing_a_required_or_frozen_slots_field_is_rejected_and_keeps_the_state(note, options):
    subject = with_row(make_dataclass("Row", ["id"], **options))
    before = snapshot_of(subject)
    other = snapshot_of(edition("s.rows += [Row(1, '')]", make_dataclass("Row", ["id", note], **options))())
    with pytest.raises(errors.InvalidArgument, match=r"the stored field Row\.note is gone"):
        driven(subject).load_snapshot(1, 1, iter([other]))
    assert snapshot_of(subject) == before


@pytest.mark.slow
@pytest.mark.parametrize("held", [0, 1, 2])
@pytest.mark.parametrize("loaded", [1, 2])
def test_load_snapshot_gives_the_same_state_on_a_used_machine_as_on_a_fresh_machine(held, loaded):
    kind = edition("s.since = [logged.version()]", row_class("eq", "note"), number=2, migration="s.since.append(0)")
    first = with_row(row_class("eq"))
    snapshots = {1: snapshot_of(first), 2: snapshot_of(deployed(first, kind))}
    used = restored(kind, snapshots[held or 1])
    used.run("s.other = s.rows[0].note = 1; s.since.append(5); logged.call_later(1, s.run, '')")
    if not held:
        driven(used).set_snapshot(Snapshot(1, 1, {"rows": [1]}))
    driven(used).load_snapshot(1, 1, iter([snapshots[loaded]]))
    leading(used)
    fresh = restored(kind, snapshots[loaded])
    for step in (lambda each: each.run("s.rows.append(Row(3, [])); s.since.append(1)"), upgrade):
        step(used), step(fresh)
        assert observed(used) == observed(fresh)


def sealed(old, kind):
    subject = restored(kind, snapshot_of(old))
    driven(subject).effects_for(True)
    return subject


@pytest.mark.slow
@pytest.mark.parametrize(
    ("migration", "expected"),
    [(None, (2, [1])), ("", (2, [1])), ("s.seq += 7", (7, [1])), ("s.seq = 0; s.seen['a'].append(5)", (0, [5]))],
)
def test_writes_to_a_new_attribute_survive_the_upgrade_unless_migrate_changes_it(migration, expected):
    new = edition("s.seq, s.seen = 0, {'a': []}", number=2, migration=migration)
    subject = sealed(edition()(), new)
    subject.run("s.seq += 2; s.seen['a'].append(1)")
    copies = [upgrade(each) for each in (sealed(sealed(subject, edition()), new), subject)]
    assert [(each.seq, each.seen["a"]) for each in copies] == [expected] * 2
    assert body_of(copies[0]) == body_of(copies[1])


@pytest.mark.slow
@pytest.mark.parametrize("number", [1, 2])
def test_rollback_tolerates_objects_of_unknown_classes_only_in_newly_added_attributes(number):
    kinds = row_class("eq"), make_dataclass("Key", ["id"], frozen=True), enum.Enum("Kind", "A B")
    new = edition("s.more = []", *kinds, number=number)
    subject = sealed(edition()(), new)
    subject.run("s.more += [Row(s.rows), {Key(1), Key(2), Kind.B}, {Kind.A: Key([1])}, frozenset([Key((3,))])]")
    back = sealed(sealed(sealed(subject, edition()), edition()), new)
    assert back.more == subject.more and back.more[0].id is back.rows
    subject.run("s.rows.append(Row(1))")
    with pytest.raises(errors.InvalidTransition, match="no class 'Row'"):
        sealed(subject, edition())


@pytest.mark.slow
def test_timer_of_a_newer_version_stays_pending_through_a_rollback():
    new = edition(number=2, methods=["_new"])
    subject = sealed(edition()(), new)
    subject.run("logged.call_later(1, s._new)")
    subject = sealed(sealed(subject, edition()), edition())
    advance(subject, 9)
    advance(subject := sealed(subject, new), 9)
    assert subject.rows == ["_new"]


def counted(form, is_new):
    fields = [("id", int, 0), *[("seq", object, 0)] * is_new, ("last", int, 0)]
    if form == "tuple":
        return namedtuple("Row", [each[0] for each in fields], defaults=[0] * len(fields))
    if form in ("forbid", "allow"):
        return pydantic.create_model("Row", __config__={"extra": form}, **{each[0]: each[1:] for each in fields})
    return make_dataclass("Row", fields, **dict.fromkeys(form.split(), True))


@pytest.mark.slow
@pytest.mark.parametrize("migration", [None, ""])
@pytest.mark.parametrize("form", ["eq", "slots", "frozen", "frozen slots", "tuple", "forbid", "allow"])
def test_value_written_to_a_new_field_survives_a_rollback_and_a_later_upgrade(form, migration):
    row, kind = counted(form, False), enum.Enum("Kind", "A")
    old, new = edition("", row), edition("", counted(form, True), kind, number=2, migration=migration)
    subject = sealed(with_row(row), new)
    subject.run("s.rows[0] = Row(id=1, seq=[Kind.A])")
    back = sealed(sealed(subject, old), old)
    copies = [subject, sealed(back, new)]
    assert not any("seq" in str(driven(each).types.encode(each.rows)) for each in (back, *copies))
    for each in copies:
        each.run("s.rows[0].seq.append(1)")
        assert [row.seq for row in upgrade(each).rows] == [[kind.A, 1], 0]
    assert body_of(copies[0]) == body_of(copies[1])
    back.run("s.rows.append(Row(id=3))")
    assert [row.seq for row in upgrade(sealed(back, new)).rows] == [[kind.A], 0, 0]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("migration", "expected"),
    [
        ("s.rows[0].id = 5", [(2, [1]), (2, [1])]),
        ("s.rows[0].seq += 7", [(7, [1]), (0, [1])]),
        ("s.rows[0].seq = 0", [(0, [1]), (0, [1])]),
        ("s.rows[1].seen.append(5)", [(2, []), (2, [5])]),
        ("s.rows[0].seq = 9; 1 / 0", [(2, [1]), (2, [1])]),
    ],
)
def test_writes_to_a_new_field_survive_the_upgrade_unless_migrate_changes_it(migration, expected):
    row = make_dataclass("Row", ["id", ("seq", int, 0), ("seen", list, field(default_factory=list))])
    new = edition("", row, number=2, migration=migration)
    subject = sealed(with_row(row_class("eq")), new)
    if not _logs_shapes[0]:
        driven(subject).effects_for(False)
        subject.run("s.rows[0].seq = 50")  # Without seals, this value differs between replicas.
    changes = driven(subject).effects_for(True)
    for code in ("each.seq += 2", "each.seen.append(1)"):
        subject.run(f"for each in s.rows: {code}")
        assert changes()
    with pytest.raises(MigrationFailed) if "/" in migration else nullcontext():
        upgrade(subject)
    for each in (subject, sealed(subject, new)):
        assert [(row.seq, row.seen) for row in each.rows] == expected


@pytest.mark.slow
@pytest.mark.parametrize("holder", ["set", "frozenset", "dict.fromkeys"])
def test_rollback_is_rejected_if_stored_keys_differ_only_in_a_new_field(holder):
    old = edition("", row_class("frozen"))
    subject = sealed(old(), edition("", row_class("frozen", "seq"), number=2))
    subject.run(f"s.rows = {holder}([Row(1, 1), Row(1, 2)])")
    with pytest.raises(errors.InvalidTransition, match="differ only in a new field"):
        sealed(subject, old)
    assert len(upgrade(subject).rows) == 2


@pytest.mark.slow_cases
@pytest.mark.parametrize("arguments", ["1", "what=1"])
def test_rollback_that_removes_the_method_of_an_init_timer_with_arguments_is_rejected(arguments):
    kind = type("App", (edition(f"logged.call_later(5, s._new, {arguments})"),), {"_new": lambda s, what: None})
    with pytest.raises(errors.InvalidArgument, match="pending timers call"):
        deployed(kind(), edition())


@pytest.mark.slow
def test_a_rollback_keeps_the_timers_of_methods_that_remain():
    (subject := edition("logged.call_later(1, s._new)", methods=["_new", "_old"])()).run("logged.call_later(2, s._old)")
    advance(subject := deployed(subject, edition(methods=["_old"])), 9)
    assert subject.rows == ["_old"]


@pytest.mark.slow
def test_init_timer_that_may_be_a_renamed_timer_is_skipped_with_a_warning(caplog):
    old, new = (edition(f"logged.call_later(1, s.{name})", methods="ab") for name in "ab")
    advance(subject := deployed(old(), new), 9)
    assert subject.rows == ["a"] and "App.b, which the group may have had" in caplog.text
    with pytest.raises(errors.InvalidArgument, match="pending timers call"):
        deployed(old(), edition("logged.call_later(1, s.b)", methods="b"))


@pytest.mark.slow
def test_a_later_version_cannot_drop_the_method_of_a_pending_timer():
    subject = sealed(edition("logged.call_later(1, s.a)", methods="a")(), edition(methods="a", number=2))
    subject.run("")
    with pytest.raises(errors.InvalidArgument, match="pending timers call"):
        sealed(subject, edition(number=2))


@pytest.mark.slow_cases
@pytest.mark.parametrize("has_seals", [False, True])
@pytest.mark.parametrize("by_timer", [False, True])
@EARLIER
def test_write_to_a_new_attribute_survives_the_upgrade_only_from_protocol_3_on(has_seals, by_timer):
    (old := edition()()).run("logged.call_later(1, s.run, 's.seq += 1')")
    driven(subject := sealed(old, edition("s.seq = 0", number=2))).effects_for(has_seals)
    advance(subject, 1) if by_timer else subject.run("s.seq += 1")
    assert (subject.seq, upgrade(subject).seq) == (1, has_seals)


@pytest.mark.slow
@pytest.mark.parametrize("has_seals", [False, True])
def test_storing_a_new_class_before_the_upgrade_raises_upgrade_pending_from_protocol_3_on(has_seals):
    kinds = enum.Enum("Kind", {"RENAMED": 1, "A": 1, "B": 2}), row_class("eq")
    subject = sealed(edition("", enum.Enum("Kind", "A"))(), edition("", *kinds, number=2))
    driven(subject).effects_for(has_seals)
    subject.run("s.rows += [Kind.RENAMED, Point(1), Item('a')]")
    for value in ("Kind.B", "Row(1)", "[(Row(1),)]"):
        with pytest.raises(errors.UpgradePending) if has_seals else nullcontext():
            subject.run(f"s.rows.append({value})")
    upgrade(subject).run("s.rows += [Kind.B, Row(1)]")


@pytest.mark.slow
@pytest.mark.parametrize(("frozen", "migration"), [(False, None), (True, "")])
def test_a_new_required_field_needs_a_migration_that_can_assign_it(frozen, migration):
    old, new = (make_dataclass("Row", fields, frozen=frozen) for fields in (["id"], ["id", "more"]))
    with pytest.raises(errors.InvalidArgument, match="lack the new field") as raised:
        deployed(with_row(old), edition("", new, number=2, migration=migration))
    assert ("assign it in migrate" in str(raised.value)) == (not frozen)


@pytest.mark.slow
@pytest.mark.parametrize("factory", [lambda: [uuid.uuid4()], logged.now, lambda data: 1])
def test_new_field_with_a_nondeterministic_default_factory_is_rejected_without_a_new_version(factory):
    row = make_dataclass("Row", ["id", ("more", object, field(default_factory=factory))])
    with pytest.raises(errors.InvalidArgument, match="lack the new field"):
        deployed(with_row(row_class("eq")), edition("", row))


def test_a_later_version_may_drop_a_required_field_and_an_unused_class():
    old = edition("", make_dataclass("Row", ["id", "gone"]), make_dataclass("Unused", []))()
    old.run("s.rows.append(Row(1, 2))")
    assert deployed(old, edition("", row_class("eq"), number=2)).rows[0].id == 1


@pytest.mark.slow
def test_unfreezing_a_stored_class_or_dropping_a_defaultdict_factory_is_rejected():
    with pytest.raises(errors.InvalidTransition, match="must stay frozen"):
        deployed(with_row(row_class("frozen")), edition("", row_class("eq")))
    for kind in (edition("s.counts = {}"), edition(number=2)):
        with pytest.raises(errors.InvalidArgument, match="must still create"):
            deployed(edition("s.counts = defaultdict(lambda: 7)")(), kind)


def test_new_attribute_aliases_a_stored_object_only_if_it_is_still_where_init_put_it():
    initial = "s.old = {'gone': [], 'other': [], 'frozen': Point([]), 'set': {1}, 'pair': (1,), 'text': 'a'}"
    (old := edition(initial)()).run("del s.old['gone']; s.old.update(other={}, pair=(2,), text='b')")
    subject = deployed(old, edition(f"{initial}; s.new = [*s.old.values()]; s.old['cycle'] = s.old"))
    subject.run("s.old['frozen'].x.append(1); s.old['set'].add(2)")
    assert subject.new == [[], [], Point([1]), {1, 2}, (1,), "a"]


def test_failed_call_undoes_extra_fields_of_a_model_that_was_edited_to_allow_them():
    subject = deployed(with_row(row_class("forbid")), edition("", row_class("allow")))
    with pytest.raises(ZeroDivisionError):
        subject.run("s.rows[0].model_extra[0] = 1; 1 / 0")
    assert subject.rows[0].model_extra == {}


@pytest.mark.parametrize("has_seals", [False, True])
def test_upgrade_from_a_plain_class_to_a_replicated_subclass_resets_new_attributes(has_seals):
    machine = driven(subject := edition("s.view, s.count = [s.rows], 0")())
    machine.effects_for(has_seals)
    machine.set_snapshot(Snapshot(1, 1, {"rows": [1]}))
    machine.apply_at(["run", "s.count += 1"], ApplyContext())
    assert (upgrade(subject).count, subject.view[0] is subject.rows) == (0, has_seals)


@pytest.mark.slow
def test_a_new_private_attribute_without_a_deterministic_default_stays_absent():
    class Row(pydantic.BaseModel):
        id: int
        _bare: int
        _own: object = pydantic.PrivateAttr(default_factory=uuid.uuid4)

    assert deployed(with_row(row_class("ignore")), edition("", Row)).rows[0].__pydantic_private__ == {}


def test_writes_to_a_new_list_attribute_survive_a_migrate_that_changes_an_old_object_in_it():
    subject = sealed(
        edition()(), edition("s.view = [s.rows]; s.view.append(s.view)", number=2, migration="s.rows += [1]")
    )
    subject.run("s.view.append(5)")
    assert upgrade(subject).view[::2] == [[1], 5]


def test_default_of_a_new_field_keeps_shared_references_and_sorts_its_sets():
    more = field(default_factory=lambda: (parts := [], parts, frozenset([8, 1])))
    subject = deployed(with_row(row_class("eq")), edition("", make_dataclass("Row", ["id", ("more", object, more)])))
    one, other, numbers = subject.rows[0].more
    assert one is other and list(numbers) == [1, 8]


@pytest.mark.slow
def test_init_timer_added_one_deployment_after_another_was_removed_is_started():
    subject = edition("logged.call_later(1, s.a)", methods="ab")()
    for initial in ("", "logged.call_later(2, s.b)"):
        subject = deployed(subject, edition(initial, methods="ab"))
    advance(subject, 9)
    assert subject.rows == ["a", "b"]


@pytest.mark.parametrize(("number", "rows"), [(1, []), (2, ["a"])])
@EARLIER
def test_state_from_release_0_3_0_gets_new_init_timers_only_with_a_new_version(number, rows):
    del driven(old := edition()()).state.interface["timers"]
    advance(subject := deployed(old, edition("logged.call_later(1, s.a)", methods="a", number=number)), 9)
    assert subject.rows == rows


@pytest.mark.parametrize("has_seals", [False, True])
@EARLIER
def test_snapshot_lists_the_fields_of_an_attrs_class_only_from_protocol_3_on(has_seals):
    row = attrs.make_class("Row", {"named": attrs.field(default=0)}, frozen=True)
    driven(subject := edition("", row)()).effects_for(has_seals)
    assert (b"named" in snapshot_of(subject)) == has_seals


@pytest.mark.slow
def test_dropping_a_field_with_a_default_factory_needs_no_new_version():
    old = edition("s.limit = 1", make_dataclass("Row", ["id", ("gone", list, field(default_factory=list))]))
    assert deployed(old(), type("App", (edition("s.more = 2", row_class("eq")),), {"limit": 1})).more == 2


@pytest.mark.slow
def test_adding_or_dropping_a_required_field_is_rejected_without_a_new_version():
    short, long = row_class("eq"), make_dataclass("Row", ["id", "more"])
    tuples = [type("Row", (counted("tuple", is_new),), {}) for is_new in (True, False)]
    for rows, text in ((long, short), "is gone"), (tuples, "is gone"), ((short, long), "lack the new field"):
        old, new = (edition("", row, number=2, migration="") for row in rows)
        (stored := old()).run("s.rows += [Row(*[1] * len(Row.__match_args__))]")
        with pytest.raises(errors.InvalidArgument, match=text):
            deployed(stored, new)


@pytest.mark.slow
@pytest.mark.parametrize("number", [1, 2])
def test_a_dropped_attribute_gets_a_warning_only_without_a_new_version(caplog, number):
    deployed(edition("s.gone = 1")(), edition(number=number))
    assert ("which this code lacks" in caplog.text) == (number == 1)


@pytest.mark.slow
def test_a_deleted_private_attribute_stays_deleted_when_the_model_gains_another():
    old, new = (
        type("Row", (row_class("ignore"),), {"__module__": "rows", "_a": 1, **more}) for more in ({}, {"_b": 2})
    )
    (subject := with_row(old)).run("del s.rows[0]._a")
    assert deployed(subject, edition("", new)).rows[0].__pydantic_private__ == {"_b": 2}


def test_upgrade_calls_a_classmethod_default_factory_but_skips_one_that_takes_an_argument():
    class Source:
        @classmethod
        def make(cls):
            return logged.uuid4()

    fields = [(name, object, field(default_factory=each)) for name, each in (("a", Source.make), ("b", lambda data: 1))]
    new = edition("", make_dataclass("Row", ["id", *fields]), number=2, migration="")
    with pytest.raises(MigrationFailed, match=r"lack Row\.b:") if _logs_shapes[0] else nullcontext():
        assert [*vars(deployed(with_row(row_class("eq")), new).rows[0])] == ["id", "a"]


@pytest.mark.slow
def test_a_field_that_is_deleted_during_a_rollback_stays_deleted():
    old, new = edition("", row := row_class("eq")), edition("", row_class("eq", "seq"), number=2)
    (subject := sealed(with_row(row), new)).run("s.rows[0].seq = 1")
    (subject := sealed(subject, old)).run("del s.rows[0].id")
    assert vars(upgrade(sealed(subject, new)).rows[0]) == {"seq": 1}


def test_migrate_resets_a_new_field_only_in_the_class_where_it_assigns_the_field():
    old, new = ([make_dataclass(name, fields) for name in "AB"] for fields in ([], [("seq", int, 0)]))
    subject = sealed(edition("s.rows = [A(), B()]", *old)(), edition("", *new, number=2, migration="s.rows[0].seq = 7"))
    subject.run("for each in s.rows: each.seq = 1")
    assert [each.seq for each in upgrade(subject).rows] == [7, 1]


def test_upgrade_succeeds_if_new_attributes_and_fields_were_removed_again_beforehand():
    subject = sealed(edition("", row_class("eq"))(), edition("s.a = s.b = 0", row_class("eq", "seq"), number=2))
    subject.run("s.b = 1; del s.a")
    assert upgrade(sealed(subject, edition("s.a = 0", number=2, migration="s.rows += [s.a]"))).rows == [0]


@EARLIER
def test_before_the_first_seal_a_new_field_does_not_affect_the_checksum_of_a_write():
    old, sums = with_row(row_class("eq")), []
    for subject in (sealed(old, edition("", row_class("eq", "seq"), number=2)), sealed(old, type(old))):
        take = driven(subject).effects_for(False)
        subject.run("s.rows[0].id = 5")
        sums.append(take())
    assert sums[0] == sums[1]


@pytest.mark.slow
def test_storing_a_type_newly_declared_with_stored_as_raises_upgrade_pending_until_the_upgrade():
    types = raftplug.Types(*CLASSES, raftplug.StoredAs(complex, str, complex))
    subject = sealed(edition()(), type("App", (edition("", Fraction, number=2),), {"types": types}))
    subject.run("s.rows.append(Fraction(1))")
    with pytest.raises(errors.UpgradePending):
        subject.run("s.rows.append(1j)")
    sealed(upgrade(subject), type("App", (type(subject),), {"version": 3})).run("s.rows.append(1j)")


@pytest.mark.slow
def test_a_deleted_field_stays_deleted_when_its_class_gains_another():
    (old := with_row(row_class("eq", "a"))).run("del s.rows[0].a")
    assert [*vars(deployed(old, edition("", row_class("eq", "a", "b"))).rows[0])] == ["id", "b"]


@pytest.mark.slow
@pytest.mark.parametrize(("form", "migration"), [("frozen", ""), ("eq", None)])
@EARLIER
def test_state_from_release_0_3_0_gets_field_defaults_on_load_if_migrate_cannot_assign_them(form, migration):
    del driven(old := with_row(row_class(form))).state.interface["timers"]
    row = make_dataclass("Row", ["id", ("more", object, field(default_factory=lambda: Color.RED))], **{form: True})
    assert restored(edition("", row, number=2, migration=migration), snapshot_of(old)).rows[0].more is Color.RED


@pytest.mark.slow
@EARLIER
def test_a_state_of_release_0_3_0_gets_private_attributes_at_an_upgrade():
    interface = driven(old := with_row(row_class("ignore"))).state.interface
    del interface["timers"], interface["private"]
    row = type("Row", (row_class("ignore"),), {"__module__": "rows", "_a": 1})
    assert upgrade(sealed(old, edition("", row, number=2))).rows[0]._a == 1


@EARLIER
def test_new_fraction_attribute_can_be_added_to_a_state_from_release_0_3_0():
    del driven(old := edition()()).state.interface["timers"]
    assert deployed(old, edition("s.share = Fraction(1, 2)", Fraction)).share == 0.5


def test_failed_conversion_to_the_replicated_base_class_raises_migration_failed():
    driven(subject := edition()()).set_snapshot(Snapshot(1, 1, {"rows": [1j]}))
    with pytest.raises(MigrationFailed, match=r"to the base class failed.*an attribute of App"):
        upgrade(subject)


@pytest.mark.slow
def test_new_pydantic_field_takes_over_a_stored_extra_field_only_if_the_version_is_unchanged():
    (old := with_row(row_class("allow"))).run("s.rows[0].note = 1")
    kinds = [edition("", row_class("allow", "note"), number=number) for number in (1, 2)]
    assert [sealed(old, kind).rows[0].model_extra for kind in kinds] == [{}, {"note": 1}]


def test_migration_failed_names_the_failing_line_in_another_application_package():
    kind = type("App", (edition(number=2, migration="1 / 0"),), {"__module__": "elsewhere"})
    with pytest.raises(MigrationFailed, match="at <string>:1 "):
        deployed(edition()(), kind)


@EARLIER
def test_restart_from_a_release_0_3_0_state_does_not_warn_about_a_finished_init_timer(caplog):
    advance(old := edition("logged.call_later(1, s.a)", methods="a")(), 2)
    del driven(old).state.interface["timers"]
    sealed(old, type(old))
    assert not caplog.text


@pytest.mark.parametrize(("second", "expected"), [(1, True), (2, False)])
def test_is_pure_is_false_for_a_default_factory_that_returns_different_values(second, expected):
    values = [second, 1]
    assert is_pure(raftplug.unchecked(lambda: values.pop())) is expected


def test_search_for_reachable_objects_finds_a_list_inside_a_frozen_object():
    inner = []
    assert id(inner) in reached([Point(1, inner)], ())
