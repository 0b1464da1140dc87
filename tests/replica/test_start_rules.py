"""Tests for how a starting replica uses its state machine's initial snapshot and `stable_transitions`."""

from unittest.mock import MagicMock, Mock

import pytest

from raftplug.replica import startup
from support.lone_replica import FIXED, OWN, Replica


@pytest.mark.parametrize(
    ("content", "has_snapshots", "index"),
    [
        pytest.param({}, True, 7, id="empty storage"),
        pytest.param({}, False, 0, id="a machine without snapshots"),
        pytest.param({"blocks": [b"entries"]}, True, 0, id="a stored log"),
        pytest.param({"snapshot": Mock()}, True, 0, id="a stored snapshot"),
        pytest.param({"damaged": Mock()}, True, 0, id="a damaged snapshot"),
    ],
)
def test_machines_initial_snapshot_is_used_only_if_the_storage_is_empty(
    core, monkeypatch, content, has_snapshots, index
):
    monkeypatch.setattr(startup, "Reader", Mock())
    stored = Mock(snapshot=None, blocks=[], damaged=None, repair=None, take_log=lambda core: core.Log())
    stored.configure_mock(**content)
    applier = Mock(abilities=Mock(snapshots=has_snapshots, tracks=False), sessions=core.Sessions())
    applier.initial_snapshot.return_value = (7, 1, b"state")
    recovered = startup.recover("g", [], stored, applier, MagicMock(), core)
    assert recovered.log.last_index == index
    assert (recovered.initial_write is not None) == bool(index)


@pytest.mark.parametrize(("code", "has_orders"), [(OWN, True), (FIXED, False)])
def test_result_order_is_checksummed_unless_the_machine_has_stable_transitions(code, has_orders):
    assert Replica(code=code).applier.checksums.has_orders == has_orders
