"""The optional methods of a peer-to-peer transport: what nodes and clients pass to them, and `own_address`."""

import contextlib

import pytest

from raftplug import Client, Node
from raftplug.base.ids import NO_CLUSTER, names_digest
from raftplug.plugins import default
from raftplug.transport.cluster import _WithDefaults, trust
from raftplug.wire.cluster_key import cluster_keys
from support.servers import Sum
from support.waiting import wait_until

KEY = "c" * 32
IDS = ["n1", "n2"]


def direct(id, names):
    """Return a transport, and a dict with the last argument of each of its optional methods."""
    made, told = _WithDefaults(default().open_cluster("memory://hints", own_id=id, cluster=names)), {}
    for name in ("set_members", "set_secrets", "believe", "on_peer_gone"):
        setattr(made, name, lambda value, name=name: told.update({name: value}))
    made.own_address = lambda: f"{id}:7000"
    return made, told


@pytest.mark.slow
def test_transport_receives_members_secrets_and_callbacks_and_its_address_is_signed(tmp_path):
    with contextlib.ExitStack() as stack:
        for id in IDS:
            made, node = direct(id, names_digest("default", IDS))
            options = {"state_machine": Sum(), "bootstrap": True, "key": KEY}
            stack.enter_context(Node(id, peers=IDS, cluster=made, data_dir=tmp_path / id, **options))
        made, client = direct("~c", NO_CLUSTER)
        stack.enter_context(Client(cluster=made, id="~c", key=KEY)).propose(1, timeout=60)
        wait_until(lambda: (node.get("set_members"), client["set_members"]) == ({"n1"}, {*IDS}), "members are known")
        assert node["set_secrets"] == client["set_secrets"] != ()
        assert node["on_peer_gone"].__name__ == client["on_peer_gone"].__name__ == "report_gone"
        [record] = [each for each in made.directory() if each["address"] == "n1:7000"]
        assert node["believe"](record)
        assert not node["believe"]({**record, "address": "n3:7000"})


def test_set_secrets_gets_a_distinct_derived_secret_for_each_cluster_key():
    made, told = direct("~d", NO_CLUSTER)
    keys = cluster_keys([KEY, "d" * 32])
    with contextlib.closing(made):
        trust(made, keys)
    assert [len(each) for each in {*told["set_secrets"]} - {key.secret for key in keys}] == [32, 32]
