"""Unit tests for `StartupChecks`: what it passes to `decide`, which is mocked, and how it acts on the verdict."""

from contextlib import nullcontext
from types import SimpleNamespace as Fake
from unittest.mock import Mock

import pytest

from raftplug import codec, core
from raftplug.base.ids import NO_CLUSTER
from raftplug.errors import InvalidArgument, TransportError, WrongDirectory
from raftplug.identity.facts import Declared, Place, Stage
from raftplug.identity.verdicts import Found, Join, Refuse, Restart, Wait
from raftplug.node.start import startup_checks
from raftplug.node.start.last_location import LastLocation
from raftplug.node.start.startup_checks import StartupChecks, first_group
from raftplug.storage.records import RecordStorage
from raftplug.storage.rows import MemoryRows

cases = pytest.mark.parametrize
NAMES, FOUNDS = b"n" * 16, {"bootstrap": True, "peers": "12"}


@pytest.fixture(autouse=True)
def decide(monkeypatch):
    monkeypatch.setattr(startup_checks, "decide", decide := Mock(return_value=Found(NAMES)))
    monkeypatch.setattr(startup_checks, "trust", Mock())
    monkeypatch.setattr(
        startup_checks, "Observer", lambda *_: Fake(read=lambda records, _, wall_ms: Fake(nodes=records))
    )
    return decide


def start(id="1", groups="a", records=(), is_complete=True, problems=(), **flags):
    """Return a `StartupChecks` on a fake clock, where each poll of the transport takes a quarter of a second."""
    pauses = []
    cluster = Fake(directory=lambda: records, directory_is_complete=lambda: is_complete, problems=lambda: problems)
    cluster.wait, cluster.close, cluster.examine_server = bool, Mock(), Mock(side_effect=TransportError("unusable"))
    clock = Fake(monotonic=lambda: len(pauses) / 4, sleep=pauses.append, pauses=pauses, wall_ms=int)
    return StartupChecks(Declared(id=id, groups=groups, **flags), [], clock, cluster, Mock(return_value=cluster))


def stored(**voters):
    storage = RecordStorage(MemoryRows(), "1", cluster=NAMES, bootstrap=True)
    for group, ids in voters.items():
        storage.create_all([group], codec.encode(core.Configuration([*ids]).plain()))
    return storage


def used(cluster_id, has_entries):
    storage = stored(a="", b="12")
    identity = Fake(node="1", names_digest=NAMES, cluster_id=cluster_id, replaced=b"", nonce=1, past=None)
    return Mock(wraps=storage, identity=identity, heard=[], has_entries=lambda _: has_entries)


def member(id="9", cluster_id=b"id", names=NAMES):
    return Fake(id=id, cluster_id=cluster_id, names=names)


@cases("flags", [{}, FOUNDS, {"join": True}, {"auto_join": True}])
def test_new_directory_or_unlisted_group_needs_bootstrap_join_or_auto_join(tmp_path, flags):
    with nullcontext() if flags else pytest.raises(WrongDirectory):
        start(**flags).open(str(tmp_path)).close()
    with nullcontext() if flags else pytest.raises(InvalidArgument, match="has no group 'c'"):
        start(groups="abc", **flags).check_added("a", "b".__eq__)


@cases(
    ("options", "error", "seconds"),
    [
        ({}, "could not be read", 5),
        ({"problems": [1]}, "unusable", 0),
        ({"problems": [1], "records": [member()]}, "decided", 0.5),
        ({"is_complete": True}, "decided", 0),
    ],
)
def test_startup_that_times_out_waiting_for_discovery_creates_no_files(tmp_path, decide, options, error, seconds):
    node, decide.return_value = start(**FOUNDS | {"is_complete": False} | options), Wait("decided")
    with pytest.raises(TransportError, match=error):
        node.open(str(tmp_path / "new"))
    assert node.clock.monotonic() == seconds and not [*tmp_path.iterdir()]
    assert node.clock.pauses[:2] == ([0, 0.02] if seconds else [])


@cases("is_given", [False, True])
def test_startup_check_of_an_existing_directory_closes_the_transport_only_if_it_opened_it(decide, is_given):
    cluster = (node := start(is_complete=False)).given
    node.given, decide.side_effect = cluster if is_given else None, [Wait("", True), Refuse("a copy")]
    with pytest.raises(WrongDirectory, match="a copy"):
        node.check_used(stored(), None, LastLocation(int))
    assert cluster.close.called == node.connect.called != is_given


@cases(
    ("id", "has_entries", "stage"), [(NO_CLUSTER, 0, Stage.BLANK), (NO_CLUSTER, 1, Stage.USED), (NAMES, 0, Stage.USED)]
)
def test_startup_treats_a_directory_as_used_if_it_has_a_cluster_id_or_a_log_entry(decide, id, has_entries, stage):
    node = start()
    for _ in range(2):
        node.check_used(used(id, has_entries), None, LastLocation(int))
    assert [(call.args[0].stage, call.args[0].place) for call in decide.call_args_list] == [(stage, Place.SAME)]


@cases(("is_same", "in_use", "place"), [(1, 1, Place.SAME), (0, 0, Place.MOVED), (0, 1, Place.MOVED_IN_USE)])
def test_startup_distinguishes_a_moved_data_directory_from_a_copy_of_a_running_one(
    decide, monkeypatch, is_same, in_use, place
):
    monkeypatch.setattr(startup_checks, "is_in_place", lambda _: is_same)
    monkeypatch.setattr(startup_checks, "was_in_use", lambda _: in_use)
    start().check_used(stored(), "path", LastLocation(int))
    assert decide.call_args.args[0].place is place


@cases(
    "change",
    [{}, {"peers": ""}, {"peers": "19"}, {"name": "prod"}, {"records": [member(cluster_id=b""), member(names=b"")]}],
)
def test_join_warns_only_if_an_unnamed_cluster_has_none_of_the_configured_peers(tmp_path, caplog, change):
    start(**{"join": True, "peers": "12", "records": [member()]} | change).open(str(tmp_path)).close()
    assert ("none of its peers" in caplog.text) == (not change)


@cases(("id", "peers", "warnings"), [("N", ["n", "m"], 1), ("N", ["n", "N"], 0), (1, ["1"], 0)])
def test_node_id_that_differs_from_a_peer_only_by_case_causes_a_warning(caplog, id, peers, warnings):
    start(id, peers=peers)
    assert caplog.text.count("case matters") == warnings


@cases(
    ("flags", "verdict", "carried", "voters", "warnings"),
    [
        (FOUNDS, Found(NAMES), {}, "12", 0),
        (FOUNDS, Join(NAMES), {}, "", 0),
        (FOUNDS | {"peers": "23", "auto_join": True}, Restart(), {}, "", 0),
        ({"peers": "12"}, Restart(), {}, "", 0),
        (FOUNDS, Restart(), {"b": "13"}, "", 1),
        ({"peers": "12", "join": True}, Restart(), {"b": "13"}, "", 0),
        ({}, Restart(), {"b": "13"}, "", 0),
        ({}, Restart(), {"c": "13"}, "", 0),
    ],
)
def test_create_groups_makes_peers_voters_only_when_bootstrapping_a_new_directory(
    caplog, flags, verdict, carried, voters, warnings
):
    node, storage = start(groups="ab", **flags), stored(**carried)
    node.verdict = verdict
    node.create_groups(storage)
    assert (codec.decode(storage.configuration("a"))[0], caplog.text.count("peers= differs")) == ([*voters], warnings)


def test_bootstrap_refuses_a_directory_that_has_none_of_the_configured_groups():
    with pytest.raises(WrongDirectory, match="none of the given groups"):
        start(**FOUNDS).create_groups(stored(b="12"))


def test_startup_requires_the_first_stored_group_only_while_it_has_entries_but_no_cluster_id():
    assert [first_group(each) for each in (stored(), stored(a=""), stored(a="", b="1"))] == ["", "a", "b"]
    for groups, id, has_entries in (("b", NO_CLUSTER, True), ("a", NAMES, True), ("a", NO_CLUSTER, False)):
        start(groups=groups).check_first(used(id, has_entries))
    with pytest.raises(InvalidArgument, match="has the group 'b'"):
        start().check_first(used(NO_CLUSTER, True))
