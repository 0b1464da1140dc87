"""Tests for `is_self_contained`, which decides whether a state machine may be snapshotted at interpreter exit."""

import json
import os
from dataclasses import dataclass
from decimal import Decimal
from pathlib import Path

import pytest

from raftplug import Snapshot, StateMachine
from raftplug._machine.self_contained import is_self_contained


@dataclass
class Row:
    value: object


def machine(state, read=lambda self: self.state):
    class Machine(StateMachine):
        def create_snapshot(self, index, term):
            return Snapshot(index, term, self.read())

    Machine.read = read
    made = Machine()
    made.state = state
    return made


def importing(self):
    import glob

    return glob.glob(self.state)


@pytest.mark.parametrize("state", [0, "", {"a": [None, [], 1]}, [Row(Decimal(1))]])
def test_machine_with_plain_in_memory_data_is_safe_to_snapshot_at_exit(state):
    assert is_self_contained(machine(state))
    assert is_self_contained(machine(state, lambda self: [json.dumps(each) for each in self.state]))


@pytest.mark.parametrize(
    "state", [None, {}, {"items": []}, Row({}), Path("pages"), {"a": [Row(Path("a"))]}, object(), Path("a").read_text]
)
def test_machine_whose_state_is_empty_or_may_be_external_is_unsafe_to_snapshot_at_exit(state):
    assert not is_self_contained(machine(state))


@pytest.mark.parametrize(
    "read",
    [
        lambda self: os.listdir(self.state),
        lambda self: [list(map(open, each)) for each in self.state],
        lambda self: super(type(self), self).read(),
        property(lambda self: list),
        importing,
    ],
)
def test_machine_whose_code_may_read_external_data_is_unsafe_to_snapshot_at_exit(read):
    assert not is_self_contained(machine("pages", read))


def test_path_attribute_makes_a_machine_unsafe_to_snapshot_at_exit_even_if_no_code_names_it():
    assert not is_self_contained(machine(Path("pages"), lambda self: vars(self).copy()))


def test_stable_transitions_flag_does_not_make_a_machine_safe_to_snapshot_at_exit():
    made = machine(Path("pages"))
    type(made).stable_transitions = True
    assert not is_self_contained(made)
