"""Snapshot `Contents` shows a row that the sweep has not converted yet as a method would see it, or raises."""

from dataclasses import dataclass, field
from decimal import Decimal

import pytest

import raftplug
from raftplug.classes.stored_groups.contents import Contents
from raftplug.errors import UpgradePending
from support.carts import Cart, Cart2, Driven

KEYS = [f"k{number:02}" for number in range(60)]  # More than one batch of the sweep.


def edit(number):
    """Return the class after `number` edits, each of which adds an attribute or a field."""

    @dataclass
    class Line:
        count: int
        if number >= 2:
            tags: list = field(default_factory=list)

    class Order(raftplug.Replicated):
        types = raftplug.Types(Line)

        def __init__(self):
            self.lines = []
            if number >= 1:
                self.bonus = Decimal(number)
                self.gift = Line(0)
            if number >= 3:
                self.alias = self.lines

        @raftplug.replicated
        def add(self, count):
            self.lines.append(Line(count))

    return Order


def contents(driven):
    return Contents(iter(driven.snapshot()))


def states(driven):
    contents(driven).require_converted()
    return {found.key: found.state(False) for found in contents(driven).objects()}


def filled(kind, directory, *call, **options):
    driven = Driven(kind, directory, **options)
    for key in KEYS:
        driven.call(key, *call)
    return driven


def test_export_includes_added_attributes_and_fields_before_the_rows_are_rewritten(tmp_path):
    driven = filled(edit(0), tmp_path, "add", 7)
    driven.restart(edit(1))
    driven.call(KEYS[0], "add", 8)
    driven.restart(edit(2))
    before = states(driven)
    assert before[KEYS[1]] == {"lines": [{"count": 7, "tags": []}], "bonus": "1", "gift": {"count": 0, "tags": []}}
    driven.sleep(10)
    assert states(driven) == before


def test_export_of_an_added_alias_attribute_raises_upgrade_pending_until_the_rows_are_rewritten(tmp_path):
    driven = filled(edit(2), tmp_path, "add", 7)
    driven.restart(edit(3))
    with pytest.raises(UpgradePending):
        states(driven)
    driven.sleep(10)
    assert states(driven)[KEYS[0]]["alias"] == [{"count": 7, "tags": []}]


def test_export_after_adding_an_attribute_raises_upgrade_pending_if_no_schema_was_logged(tmp_path):
    driven = filled(edit(0), tmp_path, "add", 7, logs_schemas=False)
    assert len(states(driven)) == len(KEYS)
    driven.restart(edit(1))
    with pytest.raises(UpgradePending):
        states(driven)


@pytest.mark.slow
@pytest.mark.parametrize("logs_schemas", [True, False])
def test_export_of_unmigrated_objects_raises_upgrade_pending(tmp_path, logs_schemas):
    driven = filled(Cart, tmp_path, "add", "tea", logs_schemas=logs_schemas)
    driven.restart(Cart2)
    driven.upgrade()
    driven.machine.effects_for(True, 5)  # Under protocol 5, the sweep's batches have 50 objects.
    driven.sleep(0.1)
    with pytest.raises(UpgradePending, match="10 of 60 objects, such as 'k50'"):
        states(driven)
    assert [found.version for found in contents(driven).objects()] == [2] * 50 + [1] * 10
    driven.sleep(10)
    assert {state["total"] for state in states(driven).values()} == {1}
