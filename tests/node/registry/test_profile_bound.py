"""`Profiles` is bounded: it evicts the profiles of departed nodes to make room for new nodes."""

from raftplug.node.registry import profiles
from raftplug.node.registry.profiles import Profile, Profiles


def test_full_table_of_peer_metadata_evicts_the_node_that_has_been_gone_longest(monkeypatch):
    monkeypatch.setattr(profiles, "_MAX_NODES", 4)
    profile = Profile("cluster", False, [], {}, (), ())
    known = Profiles("own", lambda id: 1, lambda id, note: None)
    known.set_own(profile)
    for id in ("steady", *range(10)):
        assert known.receive(id, ["profile", 1, profile.plain()])
        known.tell(["steady", id])
    assert [id for id in ("own", "steady", *range(10)) if known.of(id)] == ["own", "steady", 8, 9]
