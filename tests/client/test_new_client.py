"""Tests for the latency of a new client's first write."""

from raftplug import codec
from raftplug.base.constants import NEVER
from raftplug.core import Future
from raftplug.node.trust import incarnations
from support.world import World


def write(client, deadline_us=NEVER):
    future = Future()
    client.propose(codec.encode({"add": 1}), future, deadline_us)
    return future


def test_first_write_of_a_new_client_is_not_delayed_when_the_nodes_client_table_is_full(core, monkeypatch):
    monkeypatch.setattr(incarnations, "_CLIENTS_REMEMBERED", 2)
    world = World(core)
    world.elect()
    world.run(300)
    for minute in range(6):
        client = world.client(f"~c{minute}", wall_ms=lambda minute=minute: 1_800_000_000_000 + 60_000 * minute)
        world.until(write(client).done, world.settings.election_timeout_ms // 2)
