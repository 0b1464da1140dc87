"""Tests for the defaults of the transport base class `Cluster`, and for the in-memory transport."""

from __future__ import annotations

import threading
import uuid

import pytest

from raftplug.errors import InvalidArgument
from raftplug.transport.cluster import Cluster
from raftplug.transport.memory import MemoryCluster, MemoryHub, open_memory

ONE, OTHER = bytes(15) + b"1", bytes(15) + b"2"


class Plain(Cluster):
    """A minimal transport: the two required methods, and an __init__ that does not call its base class."""

    def __init__(self) -> None:
        self.sent: list[tuple[object, bytes]] = []

    def send_message(self, to_id: object, message: bytes) -> None:
        self.sent.append((to_id, message))

    def receive_messages(self) -> list[bytes]:
        return []


def test_cluster_subclass_needs_only_send_message_and_receive_messages() -> None:
    cluster = Plain()
    cluster.announce({"id": "n1", "cluster": "00"})
    cluster.register_leader("n1")
    cluster.set_cluster(ONE)
    cluster.wait(0.001)
    assert (cluster.halt(), cluster.directory(), cluster.problems()) == (False, [], [])
    cluster.close()


def test_default_cluster_wait_returns_long_before_its_timeout() -> None:
    Plain().wait(3600)


def test_cluster_base_class_names_the_method_that_must_be_overridden() -> None:
    with pytest.raises(NotImplementedError, match="send_message"):
        Cluster().send_message("n1", b"")
    with pytest.raises(NotImplementedError, match="receive_messages"):
        Cluster().receive_messages()


def test_memory_cluster_delivers_messages_once_in_order_and_only_to_the_target() -> None:
    hub = MemoryHub()
    first, second, third = (MemoryCluster(hub, id, ONE) for id in ("n1", 2, "n3"))
    for number in range(100):
        first.send_message(2, b"%d" % number)
    assert second.receive_messages() == [b"%d" % number for number in range(100)]
    assert second.receive_messages() == []
    assert third.receive_messages() == first.receive_messages() == []


def test_memory_cluster_copies_a_message_when_it_is_sent() -> None:
    hub = MemoryHub()
    first, second = MemoryCluster(hub, "n1", ONE), MemoryCluster(hub, "n2", ONE)
    message = bytearray(b"before")
    first.send_message("n2", message)  # type: ignore[arg-type]
    message[:] = b"after!"
    assert second.receive_messages() == [b"before"]


def test_memory_cluster_silently_drops_a_message_to_an_unknown_node() -> None:
    hub = MemoryHub()
    MemoryCluster(hub, "n1", ONE).send_message("n2", b"lost")
    assert MemoryCluster(hub, "n2", ONE).receive_messages() == []


def test_memory_hub_isolates_nodes_of_different_clusters_but_shares_clients() -> None:
    hub = MemoryHub()
    ours, theirs = MemoryCluster(hub, "n1", ONE), MemoryCluster(hub, "n1", OTHER)
    client = MemoryCluster(hub, "~client")
    ours.send_message("n1", b"to ours")
    theirs.send_message("~client", b"from theirs")
    ours.send_message("~client", b"from ours")
    client.set_cluster(OTHER)
    client.send_message("n1", b"to theirs")
    assert ours.receive_messages() == [b"to ours"]
    assert theirs.receive_messages() == [b"to theirs"]
    assert client.receive_messages() == [b"from theirs", b"from ours"]


def test_memory_inbox_is_bounded_by_inbox_messages() -> None:
    hub = MemoryHub(inbox_messages=10)
    first, second = MemoryCluster(hub, "n1", ONE), MemoryCluster(hub, "n2", ONE)
    for number in range(100):
        first.send_message("n2", b"%d" % number)
    assert second.receive_messages() == [b"%d" % number for number in range(10)]


def test_memory_hub_drop_filter_discards_matching_messages() -> None:
    hub = MemoryHub(drop=lambda source, target, message: message.endswith(b"5"))
    first, second = MemoryCluster(hub, "n1", ONE), MemoryCluster(hub, "n2", ONE)
    for number in range(10):
        first.send_message("n2", b"%d" % number)
    assert second.receive_messages() == [b"%d" % number for number in range(10) if number != 5]


@pytest.mark.parametrize("wakes", ["wake", "message"])
def test_memory_cluster_wait_returns_on_wake_or_on_a_message(wakes: str) -> None:
    hub = MemoryHub()
    first, second = MemoryCluster(hub, "n1", ONE), MemoryCluster(hub, "n2", ONE)
    thread = threading.Thread(target=second.wait, args=(3600,))
    thread.start()
    if wakes == "wake":
        second.wake()
    else:
        first.send_message("n2", b"!")
    thread.join(30)
    assert not thread.is_alive()


def test_memory_cluster_wake_before_wait_is_not_lost() -> None:
    cluster = MemoryCluster(MemoryHub(), "n1", ONE)
    cluster.wake()
    cluster.wait(3600)


def test_memory_cluster_loses_no_message_between_two_threads() -> None:
    hub = MemoryHub()
    first, second = MemoryCluster(hub, "n1", ONE), MemoryCluster(hub, "n2", ONE)
    received: list[bytes] = []

    def receive() -> None:
        while len(received) < 20_000:
            second.wait(30)
            received.extend(second.receive_messages())

    thread = threading.Thread(target=receive)
    thread.start()
    for number in range(20_000):
        first.send_message("n2", b"%d" % number)
    thread.join(60)
    assert received == [b"%d" % number for number in range(20_000)]


def test_memory_directory_has_each_nodes_newest_record_until_that_node_closes() -> None:
    hub = MemoryHub()
    first, second = MemoryCluster(hub, "n1", ONE), MemoryCluster(hub, "n2", ONE)
    first.announce({"id": "n1", "cluster": ONE.hex(), "leader": None})
    second.announce({"id": "n2", "cluster": ONE.hex(), "leader": None})
    first.announce({"id": "n1", "cluster": ONE.hex(), "leader": "n2"})
    records = {record["id"]: record["leader"] for record in second.directory()}
    assert records == {"n1": "n2", "n2": None}
    first.close()
    assert [record["id"] for record in second.directory()] == ["n2"]


def test_restarted_memory_cluster_gets_a_new_inbox_that_the_old_instance_cannot_close() -> None:
    hub = MemoryHub()
    old, sender = MemoryCluster(hub, "n1", ONE), MemoryCluster(hub, "n2", ONE)
    sender.send_message("n1", b"to the old one")
    new = MemoryCluster(hub, "n1", ONE)
    old.close()
    sender.send_message("n1", b"to the new one")
    assert new.receive_messages() == [b"to the new one"]


def test_memory_urls_share_a_hub_only_if_their_names_are_equal() -> None:
    name = uuid.uuid4().hex
    first = open_memory(f"memory://{name}", own_id="n1", cluster=ONE, prefix="raftplug", settings=None)
    second = open_memory(f"memory://{name}", own_id="n2", cluster=ONE, prefix="raftplug", settings=None)
    stranger = open_memory(f"memory://{name}-2", own_id="n2", cluster=ONE, prefix="raftplug", settings=None)
    first.send_message("n2", b"hello")
    assert (second.receive_messages(), stranger.receive_messages()) == ([b"hello"], [])


def test_a_memory_url_needs_a_name() -> None:
    with pytest.raises(InvalidArgument, match="name"):
        open_memory("memory://", own_id="n1", cluster=ONE)


def test_a_memory_inbox_is_bounded_in_bytes_and_reading_makes_room() -> None:
    hub = MemoryHub(inbox_bytes=3000)
    first, second = MemoryCluster(hub, "n1"), MemoryCluster(hub, "n2")
    for _ in range(2):
        for _ in range(10):
            first.send_message("n2", bytes(1000))
        assert second.receive_messages() == [bytes(1000)] * 3
