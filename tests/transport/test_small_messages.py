"""A transport with small messages carries whatever the default settings allow."""

import os
from contextlib import ExitStack

import pytest

import raftplug
from raftplug.plugins import Plugins
from raftplug.transport.memory import MemoryCluster, MemoryHub


class Echo(raftplug.StateMachine):
    def apply_transition(self, transition):
        return transition

    def query(self, size):
        return bytes(size)


@pytest.mark.slow
@pytest.mark.parametrize("limit", [64 << 10, 1 << 20])
def test_large_requests_and_results_are_split_to_fit(limit, tmp_path):
    hub = MemoryHub()
    sizes = []

    class Broker(MemoryCluster):
        largest_message = limit

        def send_message(self, to_id, message):
            sizes.append(len(message))
            super().send_message(to_id, message)

    class Plugin:
        @raftplug.hookimpl
        def raftplug_clusters(self):
            return {"broker": lambda url, *, own_id, cluster, **options: Broker(hub, own_id, cluster)}

    plugins = Plugins()
    plugins.register(Plugin())
    common = {"url": "broker://x", "plugins": plugins, "key": os.urandom(32).hex()}
    ids = ["n1", "n2", "n3"]
    large = os.urandom(1_600_000)
    with ExitStack() as stack:
        nodes = [
            raftplug.Node(id, peers=ids, data_dir=tmp_path / id, state_machine=Echo(), bootstrap=True, **common)
            for id in ids
        ]
        for node in nodes:
            stack.enter_context(node)
        client = stack.enter_context(raftplug.Client(**common))
        assert client.read(2_000_000, timeout=30) == bytes(2_000_000)  # Before any version is known.
        assert client.propose(large, timeout=30) == large
        assert client.propose_many(range(3_000), timeout=30) == list(range(3_000))
        for node in nodes:
            assert node.propose(large, timeout=30).result() == large
    assert max(sizes) <= limit
