"""The transport contract: the guarantees that a `Cluster` must give to nodes and clients.

Each check opens transports by URL, as nodes and clients do, in a separate cluster, and closes them afterwards::

    def test_my_transport_keeps_its_contract(server):
        assert [outcome for outcome in run(transport.checks(server.url)) if outcome.result == FAILED] == []

A transport may duplicate and reorder messages.  Some checks run three real nodes in a temporary directory.  No check
cuts the network; during an outage a transport may lose messages, but it must recover by itself afterwards.
"""

from __future__ import annotations

import contextlib
import os
import tempfile
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import Any, Final
from unittest import SkipTest

from raftplug.base.ids import Id, is_client, names_digest
from raftplug.base.settings import Settings
from raftplug.client.client import Client
from raftplug.errors import RaftplugError
from raftplug.inspection.faults import located, noting_place
from raftplug.inspection.foreign import short
from raftplug.machine.state_machine import StateMachine
from raftplug.node.node import Node
from raftplug.plugins import Plugins, default
from raftplug.testing.kits import Check, CheckFailed, Seen
from raftplug.transport.cluster import Cluster, trust, with_defaults
from raftplug.transport.servers import Servers, transport_url
from raftplug.wire.cluster_key import cluster_keys
from raftplug.wire.directory_record import sign_record

__all__ = ["checks"]

_TIMEOUT_S: Final = 60.0
_TURN_S: Final = 0.002
_MESSAGES: Final = 2_000
_WINDOW: Final = 100  # The maximum number of messages in flight.
_NODES: Final = ("n1", "n2", "n3")
_PROPOSALS: Final = 100
# How many new processes read the directory.  A single attempt could miss a bug if a background fetch is quick.
_STARTS: Final = 5
_CLOSE_S: Final = 5.0  # Ten times what the contract allows, since the host may be busy.

_URL = Servers | Callable[[Id, bytes], Servers]


def checks(url: _URL, plugins: Plugins | None = None) -> list[Check]:
    """Return the checks for a transport.

    Args:
        url: the URL to connect to, such as redis://localhost:6379; or a function that takes a process's id and its
            16-byte cluster address, and returns that process's URL.  The nodes are n1, n2 and n3, and each check uses
            a new cluster.
        plugins: the registry that provides the URL's scheme; by default the installed plugins.
    """
    return [Check(each.__name__.strip("_").replace("_", " "), partial(_run, url, plugins, each)) for each in _CHECKS]


def _run(url: _URL, plugins: Plugins | None, check: Callable[[_Network], Seen | None]) -> Seen | None:
    with contextlib.closing(_Network(url, plugins or default())) as network, noting_place():
        return check(network)


class _Counter(StateMachine):
    def __init__(self) -> None:
        self.count = 0

    def apply_transition(self, transition: Any) -> int:
        self.count += 1
        return self.count

    def query(self, request: Any) -> int:
        return self.count


class _Network:
    """The transports that one check opens.  They belong to a new cluster."""

    def __init__(self, url: _URL, plugins: Plugins) -> None:
        self._url = url
        self._plugins = plugins
        self._prefix = f"kit-{os.urandom(4).hex()}"
        self.id = names_digest(self._prefix, _NODES)
        self._key = os.urandom(32).hex()
        self._seen: set[bytes] = set()
        self._open: list[Cluster] = []

    def open(self, own_id: Id, cluster: bytes | None = None) -> Cluster:
        """Open the transport of a node or client."""
        opened = self._plugins.open_cluster(
            self._url_of(own_id, cluster if cluster and not is_client(own_id) else self.id),
            own_id=own_id,
            cluster=cluster or self.id,
            prefix=self._prefix,
            settings=Settings(),
        )
        made = with_defaults(opened)
        self._open.append(made)
        trust(made, cluster_keys(self._key))
        made.set_members(frozenset(_NODES) - {own_id})
        if not is_client(own_id) and made.own_address() is not None:
            self.announce(made, {"id": own_id, "cluster": (cluster or self.id).hex()})
        received: object = made.receive_messages()
        if not isinstance(received, Iterable):
            name = f"{type(opened).__name__}.receive_messages"
            raise CheckFailed(
                f"{name} returns {short(received)}: it must return a list, which is empty if nothing has arrived"
            )
        return made

    def announce(self, node: Cluster, record: dict[str, Any]) -> None:
        """Publish a node's discovery record as its event loop does: signed, and with the node's address."""
        record = {**record, "at": time.time_ns() // 1_000_000, "address": node.own_address()}
        node.announce(sign_record(record, cluster_keys(self._key)))

    def _url_of(self, id: Id, cluster: bytes) -> str:
        return transport_url(self._url(id, cluster) if callable(self._url) else self._url, None, None) or ""

    @contextlib.contextmanager
    def nodes(self) -> Iterator[Callable[[Id], Node]]:
        """Yield a function that starts or restarts a node.  If any node fails, the check fails."""
        # Open one transport first to fail fast: with a fault that `open` detects, calls to the nodes would time out.
        self.close_one(self.open(_NODES[0]))
        started: list[Node] = []
        with tempfile.TemporaryDirectory(prefix="raftplug-kit-") as top, contextlib.ExitStack() as stack:

            def start(id: Id) -> Node:
                node = Node(
                    id,
                    peers=_NODES,
                    url=self._url_of(id, self.id),
                    data_dir=f"{top}/{id}",
                    state_machine=_Counter(),
                    group=self._prefix,
                    bootstrap=all(each.id != id for each in started),
                    prefix=self._prefix,
                    key=self._key,
                    plugins=self._plugins,
                )
                started.append(stack.enter_context(node))
                return node

            failure: BaseException | None = None
            try:
                yield start
            except RaftplugError as error:
                failure = error
            if failure := next((node.failure for node in started if node.failure), failure):
                raise CheckFailed(f"nodes fail on this transport: {located(failure)}") from failure

    def open_for_client(self, id: Id) -> Cluster:
        """Open a client's transport.  Skip the check if the transport has no directory for finding nodes."""
        cluster = self.open(id, bytes(16))
        if _has_default(cluster, "directory"):
            raise SkipTest("it has no directory: clients find no nodes, and no node can join")
        return cluster

    def client(self) -> Client:
        """Open a client for the cluster that `nodes` starts."""
        id = f"~{os.urandom(8).hex()}"
        cluster = self.open_for_client(id)
        self._open.remove(cluster)  # The client closes it.
        return Client(cluster=cluster, id=id, group=self._prefix, key=self._key)

    def close_one(self, cluster: Cluster) -> None:
        self._open.remove(cluster)
        cluster.close()

    def close(self) -> None:
        for cluster in self._open:
            cluster.close()

    def turn(self) -> None:
        """Flush and poll every open transport once, as an event loop iteration does."""
        for cluster in self._open:
            cluster.flush()
            cluster.wait(_TURN_S)

    def until(self, condition: Callable[[], Any], what: str) -> Any:
        """Drive the transports until `condition` returns a true value, and return it.  `what` describes a timeout."""
        end = time.monotonic() + _TIMEOUT_S
        while not (found := condition()):
            if time.monotonic() > end:
                problems = [line for cluster in self._open for line in cluster.problems()]
                raise CheckFailed(f"{what} within {_TIMEOUT_S:.0f} s; problems: {'; '.join(problems) or 'none'}")
            self.turn()
        return found

    def flow(self, source: Cluster, to_id: Id, target: Cluster) -> None:
        """Wait until messages from `source` reach `target`.  A transport may lose the first messages."""
        for name in (b"first ", b"last "):
            mark = name + os.urandom(8)
            self._seen.add(mark)

            def arrives(mark: bytes = mark) -> bool:
                source.send_message(to_id, mark)
                return mark in target.receive_messages()

            self.until(arrives, f"no message arrives at {to_id}")
        self.settle(target)

    def news(self, target: Cluster) -> set[bytes]:
        """Return the messages that `target` has received, omitting duplicates of earlier messages."""
        found = set(target.receive_messages()) - self._seen
        self._seen |= found
        return found

    def settle(self, target: Cluster) -> None:
        """Discard messages until no more arrive at `target`."""
        quiet = 0
        while quiet < 20:
            self.turn()
            quiet = 0 if target.receive_messages() else quiet + 1


# --------------------------------------------------------------------------------------------------------------- checks


def _all_messages_arrive(network: _Network) -> None:
    source, target = network.open("n1"), network.open("n2")
    network.flow(source, "n2", target)
    sent, got = 0, set[bytes]()

    def all_arrive() -> bool:
        nonlocal sent
        while sent < _MESSAGES and sent - len(got) < _WINDOW:
            source.send_message("n2", b"%d" % sent)
            sent += 1
        got.update(network.news(target))
        return len(got) >= _MESSAGES

    network.until(all_arrive, f"not all of {_MESSAGES} messages arrive")
    if strange := got - {b"%d" % number for number in range(_MESSAGES)}:
        raise CheckFailed(f"{short(min(strange))} arrives, but was not sent")


def _any_bytes_arrive_unchanged(network: _Network) -> None:
    source, target = network.open("n1"), network.open("n2")
    network.flow(source, "n2", target)
    for message in (b"\0", bytes(range(256)), b"\r\n" * 100, os.urandom(100_000), os.urandom(target.largest_message)):
        source.send_message("n2", message)
        got = network.until(partial(network.news, target), f"a message of {len(message)} bytes does not arrive")
        if got != {message}:
            raise CheckFailed(
                f"a message of {len(message)} bytes arrives changed; "
                f"the sizes of what arrives are {short([len(each) for each in got])}"
            )


def _a_message_that_is_too_large_holds_up_no_other(network: _Network) -> None:
    source, target = network.open("n1"), network.open("n2")
    network.flow(source, "n2", target)
    large = bytes(source.largest_message + 1)
    source.send_message("n2", large)
    got: list[bytes] = []

    def next_arrives() -> bool:
        source.send_message("n2", b"next")
        got.extend(network.news(target))
        return b"next" in got

    network.until(next_arrives, "nothing arrives after a message that is too large")
    if any(message not in (b"next", large) for message in got):
        raise CheckFailed("a part of a message that is too large arrives: deliver it whole, or drop it")


def _an_absent_process_is_no_error(network: _Network) -> None:
    source, target = network.open("n1"), network.open("n2")
    for number in range(_MESSAGES):
        source.send_message("n3", b"%d" % number)
        source.send_message("~client", b"%d" % number)
    network.flow(source, "n2", target)


def _messages_reach_only_their_receiver(network: _Network) -> None:
    source, target = network.open("n1"), network.open("n2")
    others = {"n3": network.open("n3"), "n2 of another cluster": network.open("n2", os.urandom(16))}
    network.flow(source, "n2", target)
    for name, other in others.items():
        if other.receive_messages():
            raise CheckFailed(f"a message to n2 arrives at {name}")


def _clients_and_nodes_reach_each_other(network: _Network) -> None:
    node, id = network.open("n1"), f"~{os.urandom(8).hex()}"
    client = network.open_for_client(id)
    client.set_cluster(network.id)
    network.flow(client, "n1", node)
    network.flow(node, id, client)


def _a_process_that_starts_again_is_reached(network: _Network) -> None:
    source, target = network.open("n1"), network.open("n2")
    network.flow(source, "n2", target)
    network.close_one(target)
    source.send_message("n2", b"while it is away")
    network.flow(source, "n2", network.open("n2"))


def _a_wait_ends_at_its_time_or_before(network: _Network) -> None:
    cluster = network.open("n1")
    for timeout_s in (0.0, -1.0, 0.05):
        begin = time.monotonic()
        cluster.wait(timeout_s)
        if time.monotonic() - begin > _CLOSE_S:
            raise CheckFailed(
                f"wait({timeout_s}) takes {time.monotonic() - begin:.1f} s: it must return once its timeout has passed"
            )


def _a_wake_ends_a_wait(network: _Network) -> None:
    cluster = network.open("n1")
    cluster.wake()  # A wake with no wait in progress must not be lost.
    for _ in range(5):
        waiting = threading.Thread(target=cluster.wait, args=(_TIMEOUT_S,), daemon=True)
        waiting.start()
        waiting.join(0.01)
        cluster.wake()
        waiting.join(_TIMEOUT_S / 2)
        if waiting.is_alive():
            raise CheckFailed("wait() keeps blocking after another thread calls wake(): wake() must end wait()")


def _the_directory_shows_the_newest_record_of_each_process(network: _Network) -> None:
    nodes = {id: network.open(id) for id in ("n1", "n2")}
    client = network.open_for_client(f"~{os.urandom(8).hex()}")

    def shown() -> dict[Any, Any]:
        records = [record for record in client.directory() if record.get("cluster") == network.id.hex()]
        return {record["id"]: record.get("number") for record in records}

    for number in range(3):
        for id, node in nodes.items():
            network.announce(node, {"id": id, "cluster": network.id.hex(), "number": number})
        wanted = dict.fromkeys(nodes, number)
        network.until(partial(_are_equal, shown, wanted), "the directory does not show the newest records")
    network.close_one(nodes["n1"])
    network.until(partial(_are_equal, shown, {"n2": 2}), "the record of a closed process is not removed")


def _a_complete_directory_lacks_no_record(network: _Network) -> Seen | None:
    node = network.open("n1")
    witness = network.open_for_client(f"~{os.urandom(8).hex()}")

    def shows_node(cluster: Cluster) -> bool:
        return any(each.get("id") == "n1" and each.get("cluster") == network.id.hex() for each in cluster.directory())

    def is_announced() -> bool:
        network.announce(node, {"id": "n1", "cluster": network.id.hex()})
        return shows_node(witness)

    def has_read(newcomer: Cluster) -> bool:
        # Ask this first, because the record may arrive between the two calls.
        is_complete = newcomer.directory_is_complete()
        if shows_node(newcomer):
            return True
        if is_complete:
            raise CheckFailed(
                "directory_is_complete() is True while directory() lacks a running node, so a new node could "
                "bootstrap a second cluster: implement it, and return False until all records have been read once"
            )
        is_announced()  # A transport may learn about a node only from its next announcement.
        return False

    network.until(is_announced, "the directory does not show a record")
    for _ in range(_STARTS):
        newcomer = network.open_for_client(f"~{os.urandom(8).hex()}")
        network.until(partial(has_read, newcomer), "a new process does not see an earlier record")
        network.close_one(newcomer)
    if _has_default(node, "directory_is_complete"):
        return Seen("it has no directory_is_complete, which is right only if directory() is complete at its first call")
    return None


def _it_has_the_required_methods(network: _Network) -> Seen:
    cluster = network.open("n1")  # `open` has already checked `receive_messages`.
    names = [name for name, member in vars(Cluster).items() if callable(member) and not name.startswith("_")]
    own = [name for name in names if not _has_default(cluster, name)]
    if "send_message" not in own:
        raise CheckFailed("it must override send_message(to_id, message)")
    return Seen(f"it implements {', '.join(own)}")


def _has_default(cluster: Cluster, method: str) -> bool:
    return getattr(getattr(cluster, method), "__func__", None) is getattr(Cluster, method)


def _are_equal(found: Callable[[], object], wanted: object) -> bool:
    return found() == wanted


def _closing_takes_half_a_second_at_most(network: _Network) -> None:
    source, target = network.open("n1"), network.open("n2")
    network.flow(source, "n2", target)
    source.send_message("n2", bytes(100_000))
    begin = time.monotonic()
    network.close_one(source)
    if time.monotonic() - begin > _CLOSE_S:
        raise CheckFailed(f"close takes {time.monotonic() - begin:.1f} s, and the limit is {_CLOSE_S} s")
    source.wake()  # Must not raise: another thread may not know yet that the transport is closed.


def _problems_are_lines(network: _Network) -> None:
    source, target = network.open("n1"), network.open("n2")
    network.flow(source, "n2", target)
    found = source.problems()
    if type(found) is not list or any(not isinstance(line, str) or "\n" in line for line in found):
        raise CheckFailed(f"problems returns {short(found)}: it must return a list of str, one line for each problem")


def _nodes_commit_and_a_restarted_one_catches_up(network: _Network) -> None:
    with network.nodes() as start:
        first, second, third = map(start, _NODES)
        _count_on(0, third.propose)
        first.stop()
        _count_on(_PROPOSALS, second.propose)
        first = start(first.id)
        if (count := first.read(None, timeout=_TIMEOUT_S)) != 2 * _PROPOSALS:
            raise CheckFailed(f"a restarted node has applied {count} of {2 * _PROPOSALS} transitions")


def _a_client_finds_the_nodes_and_commits(network: _Network) -> None:
    with network.nodes() as start, network.client() as client:
        for id in _NODES:
            start(id)
        _count_on(0, client.propose_async)


def _count_on(count: int, propose: Callable[..., Any]) -> None:
    futures = [propose(bytes(1_000), timeout=_TIMEOUT_S) for _ in range(_PROPOSALS)]
    if sorted(future.result() for future in futures) != list(range(count + 1, count + _PROPOSALS + 1)):
        raise CheckFailed("a transition was not applied exactly once")


_CHECKS: Final[Sequence[Callable[[_Network], Seen | None]]] = (
    _all_messages_arrive,
    _any_bytes_arrive_unchanged,
    _a_message_that_is_too_large_holds_up_no_other,
    _an_absent_process_is_no_error,
    _messages_reach_only_their_receiver,
    _clients_and_nodes_reach_each_other,
    _a_process_that_starts_again_is_reached,
    _a_wait_ends_at_its_time_or_before,
    _a_wake_ends_a_wait,
    _the_directory_shows_the_newest_record_of_each_process,
    _closing_takes_half_a_second_at_most,
    _problems_are_lines,
    _nodes_commit_and_a_restarted_one_catches_up,
    _a_client_finds_the_nodes_and_commits,
    _a_complete_directory_lacks_no_record,
    _it_has_the_required_methods,
)
