"""Tests that a node id can rejoin with a new data directory in a different role (witness or full voter)."""

import shutil

import pytest

from raftplug import Settings
from support.deployment import Deployment

BY_HAND = {"bootstrap": False, "auto_join": False, "join": True}


@pytest.mark.slow
@pytest.mark.parametrize(
    "settings",
    [{}, {"max_append_bytes": 1024}, {"snapshot_entries": 20, "keep_entries": 0}],
    ids=["log", "parts", "snapshot"],
)
@pytest.mark.parametrize("start", [BY_HAND, {}], ids=["join", "auto_join"])
@pytest.mark.parametrize("roles", [("witness", "add"), ("add", "witness")], ids="-".join)
def test_removed_node_id_can_rejoin_as_a_witness_after_being_a_full_voter_and_vice_versa(
    tmp_path, roles, start, settings
):
    with Deployment(tmp_path, peers=("n1", "n2"), settings=Settings(**settings)) as cluster:
        client = cluster.start("n1", "n2").client()
        for role in roles:
            client.change_members(role, "n3")
            count = 22 if role == roles[0] else 1  # The latest snapshot stays from the first role.
            client.propose_many(["x" * 200] * count)  # These follow a configuration that names no directory of n3.
            for _ in range(2):
                cluster.restart("n3", **start)
                client.wait_for_voter("n3", 10)
                cluster.until(lambda: cluster.has_caught_up("n3"), 10)
                assert cluster.nodes["n3"].status("a")["witness"] == (role == "witness")
                assert role == "witness" or cluster.nodes["n3"].read(None) == client.read(None)
            cluster.stop("n3")
            client.change_members("remove", "n3")
            shutil.rmtree(tmp_path / "n3")
