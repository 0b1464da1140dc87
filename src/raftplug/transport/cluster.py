"""The interface of a transport, which moves messages between processes.

Two methods are a complete transport, as in little-raft: `send_message` and `receive_messages`.  A message is opaque
bytes.  It may be lost, repeated by the network, delayed or reordered: safety does not depend on the transport.
The other methods have working defaults; override them for speed, clients and diagnosis.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, Final, TypeAlias, Union

from raftplug import system, urls
from raftplug._base.constants import LARGEST_MESSAGE, MESSAGE_OVERHEAD
from raftplug._base.ids import Id
from raftplug._base.settings import Settings
from raftplug._util.foreign import type_name
from raftplug._util.threads import Bell
from raftplug.errors import InvalidArgument
from raftplug.wire.cluster_key import Key
from raftplug.wire.directory_record import is_authentic

if TYPE_CHECKING:
    from redis import ConnectionPool, Redis, RedisCluster

Server: TypeAlias = Union[str, "Redis", "ConnectionPool", "RedisCluster"]
Servers: TypeAlias = Server | Sequence[Server]
"""What `url=` and `redis=` take."""

_MOST_SERVERS: Final = 8
_UNSPLIT_BYTES: Final = 64 << 10  # A message of up to this size is no bulk, so it bypasses the lanes that split.
_NEEDED_BYTES: Final = 2 << 20  # The default settings and the plugins' pages count on items of nearly this size.
POLL_S: Final = 0.005  # The default `wait` ends this early, since it does not notice arrivals.


class Cluster:
    """Sends and receives messages for one process, its owner: a node or a client.

    Threads: the owner calls all methods but `wake` from its loop, one call at a time.  The thread can change between
    two calls, because another thread continues the loop while a state machine or a disk blocks; so do not depend on
    thread-local state.  `Node.start` calls `believe`, `directory` and `wait` in the caller's thread before the loop
    begins.  `wake` comes from any thread, at any time: also while another method runs, and after `close`.

    Errors: a method must not raise because of the network or a server; report that in `problems`.  An exception stops a
    node, and ends the pending calls of a client.

    Names: raftplug uses only the attributes that this class declares.  All other names are free for a subclass.

    Addresses: nodes have an id in their cluster.  Ids of clients begin with "~" and are unique without a cluster.

    Attributes:
        largest_message: the maximum size of a message in bytes.  Set it in the class if that is less than the
            default, 8 MiB.  From 64 KiB on it needs no setting, since larger requests and results are split.
        is_metered: set it in the class if each message has a price.  Idle nodes then send fewer heartbeats.
    """

    largest_message: int = LARGEST_MESSAGE
    is_metered: bool = False

    def send_message(self, to_id: Id, message: bytes) -> None:
        """Send `message` to the process `to_id`.  Called from the owner's loop, many times a turn.

        It must not block.  It may lose the message without an error: Raft retransmits.

        Args:
            to_id: the id of a node of this cluster, or of a client.
            message: opaque, up to `largest_message` bytes; it arrives whole or not at all.
        """
        raise NotImplementedError(f"{type(self).__name__} must override send_message(to_id, message)")

    def receive_messages(self) -> list[bytes]:
        """Return the messages that arrived since the last call, oldest first.  Called from the owner's loop, each turn.

        It must not block.  The owner drops duplicates, and accepts reordered messages.
        """
        raise NotImplementedError(f"{type(self).__name__} must override receive_messages()")

    def halt(self) -> bool:
        """Return True to end `Replica.start`, which calls this once a turn.  Nodes and clients do not call it."""
        return False

    def register_leader(self, leader_id: Id | None) -> None:
        """Receive the leader's id; None while none is known.  Called from the loop of a node when the leader changes.

        With several groups it is the leader of one of them.
        """

    # The methods below are not in little-raft: `Node` and `Client` call them.

    def set_cluster(self, cluster: bytes) -> None:
        """Address the nodes of this cluster from now on.  Called from a client's loop once it has found its nodes.

        Args:
            cluster: 16 bytes that identify the cluster.
        """

    def set_members(self, ids: frozenset[Id]) -> None:
        """Receive the ids of the other nodes: for a node those that share a group with it, for a client its group's.

        Called from the owner's loop when they may have changed.  A hint: messages also come from and go to others.
        """

    def set_secrets(self, secrets: tuple[bytes, ...]) -> None:
        """Receive secrets that only holders of the cluster key know.  Called before the first `wait`, and on rotation.

        Args:
            secrets: 32 bytes for each key; none without a key.  Prove the first to peers, and accept any.

        Raises:
            InvalidArgument: the transport needs a cluster key; the owner does not start.
        """

    def own_address(self) -> str | None:
        """Return where others reach this node.  It becomes "address" in the signed record that `announce` gets."""
        return None

    def on_peer_gone(self, report: Callable[[Id], None]) -> None:
        """Receive a function to call, from any thread, with the id of a node whose process has evidently ended.

        A report speeds up failover; a false one does not affect safety.
        """

    def check_peer(self, id: Id) -> bool:
        """Begin to find out whether the process of a node has ended, for `on_peer_gone`.  It must not block.

        Called from a node's loop while a leader is late, so that a transport need not poll.

        Returns: whether this transport makes such checks.  Of several that do, all must report the node.
        """
        return False

    def round_trips(self) -> dict[str, float]:
        """Return a recent round trip to each server, in seconds, by a name without secrets.  It must not block."""
        return {}

    def descriptors(self) -> dict[int, int] | None:
        """Send what is queued, and return the `select.poll` events by descriptor that `wait` would wait for.

        So several transports share one wait: their owner polls for at most 0.25 s, and calls `wait(0)` when one of
        the events occurs or that time has passed.  After None it calls `wait(0)` every 5 ms.  It must not block.
        """
        self.flush()
        fd = self.readable_fd()
        return None if fd is None else {fd: system.POLLIN}

    def wait(self, timeout_s: float) -> None:
        """Return when a message may have arrived, `wake` was called, or `timeout_s` seconds have passed.

        Called from the owner's loop when it has nothing to do.  It may return early, and it may send queued messages.
        The default returns after 5 ms at most, because it does not notice arrivals; a transport that notices them
        overrides this method and `wake`.

        Args:
            timeout_s: seconds; 0 or less returns at once.
        """
        woken = _woken(self)
        woken.wait(min(max(timeout_s, 0.0), POLL_S))
        woken.clear()

    def wait_for_wake(self, timeout_s: float) -> None:
        """Return when `wake` was called, or `timeout_s` seconds have passed, whatever has arrived.  Optional.

        Called from a node's loop after it has answered all callers: the next message is of no use to any of them, and
        their next calls should not wait until it is handled.
        """

    def flush(self) -> None:
        """Send queued messages, if `wait` would send them.  It must not block.

        Called from a node's loop before it commits to the disk or applies entries, which may take long.
        """

    def readable_fd(self) -> int | None:
        """Return a descriptor that is readable once `wait(0)` finds the next message.  Optional; it must not block.

        Called from a client's loop after `flush`, so that asyncio can wait for a reply in place of the client's thread.
        Return None while `wait` has other work, such as connecting or sending.
        """
        return None

    def wake(self) -> None:
        """Make the current or the next `wait` return at once.  Called from any thread, at any time."""
        _woken(self).set()

    def announce(self, record: dict[str, Any]) -> None:
        """Publish the record of this process in the directory.  It must not block.

        Called from a node's loop every few seconds, and when the leader changes.

        Args:
            record: plain data that JSON can express, with at least "id" and "cluster" (32 hexadecimal digits).  It
                replaces the last record with the same two.
        """

    def directory(self) -> list[dict[str, Any]]:
        """Return the newest known record of each process.  It must not block.

        Called from the owner's loop, and from `Node.start`.  Records are hints: they may be stale, forged
        or missing.
        """
        return []

    def directory_is_complete(self) -> bool:
        """Return whether `directory` shows every process that announces itself.

        A new node founds no cluster until this is True, so it must become True also when no other process runs.
        """
        return True

    def believe(self, is_believed: Callable[[dict[str, Any]], bool]) -> None:
        """Receive a function that verifies discovery records.  If records are limited, keep the verified ones first.

        Called together with `set_secrets`.

        Args:
            is_believed: returns whether a record is authentic.  Call it only within calls of the owner.
        """

    def problems(self) -> list[str]:
        """Return one line for each present problem; an empty list without any.  It must not block.

        Called from the owner's loop.  The lines appear in the log, in status and in errors, so they hold no secrets.
        """
        return []

    def examine_server(self) -> dict[str, Any] | None:
        """Examine the server behind this transport; None if there is nothing to examine.  It may block for seconds.

        Called before a node's loop begins, and by `raftplug doctor`.

        Returns: "problems" (one line each), "latency_ms", "server" (name and version, or None) and "maxmemory_policy"
            (None unless it is a Redis).

        Raises:
            TransportError: the server is unusable; the node does not start.
        """
        return None

    def close(self) -> None:
        """Withdraw the record of this process and release all resources.  Called once, last; it may block for 0.5 s."""


def _woken(cluster: Cluster) -> Bell:
    # A subclass need not call __init__, so the first use creates the event; setdefault is atomic.
    event: Bell | None = vars(cluster).get("_raftplug_woken")
    if event is None:
        event = vars(cluster).setdefault("_raftplug_woken", Bell())
    return event


_METHODS: Final = tuple(name for name, value in vars(Cluster).items() if callable(value) and name[0] != "_")


class _WithDefaults(Cluster):
    """A transport's own methods, and the defaults for those that it lacks."""

    def __init__(self, transport: Any) -> None:
        self._transport = transport
        self.largest_message = getattr(transport, "largest_message", LARGEST_MESSAGE)
        self.is_metered = getattr(transport, "is_metered", False)
        for name in _METHODS:
            if callable(method := getattr(transport, name, None)):
                setattr(self, name, method)

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "_transport"), name)


def with_defaults(transport: Any) -> Cluster:
    """Return `transport` with every method of `Cluster`: it may be duck-typed, or keep data under an optional name."""
    if isinstance(transport, Cluster) and all(callable(getattr(transport, name)) for name in _METHODS):
        return transport
    return _WithDefaults(transport)


def trust(cluster: Cluster, keys: Sequence[Key]) -> None:
    """Give a transport what it may know of the cluster's keys: it can sign neither frames nor records with that."""
    halves = ([key.mac_of(half, b"raftplug derived") for half in (b"0", b"1")] for key in keys)
    cluster.set_secrets(tuple(map(b"".join, halves)))
    cluster.believe(lambda record: is_authentic(record, keys))


def transport_url(url: Servers | None, redis: Servers | None, cluster: Cluster | None) -> str | None:
    """Return the URL of the transport to open; None if the caller gave an open one.

    Args:
        url: the argument `url` of a node or a client.
        redis: the argument `redis`, another name of it.
        cluster: an open transport.

    Raises:
        InvalidArgument: not exactly one of them was given, or `cluster` is no `Cluster`.
    """
    if url is not None and redis is not None:
        raise InvalidArgument("url= and redis= are two names of one argument: give one of them")
    url = redis if url is None else url
    if (url is None) == (cluster is None):
        raise InvalidArgument("give either url=, such as redis://localhost:6379, or cluster=, an open transport")
    if cluster is not None and not issubclass(type(cluster), Cluster):
        raise InvalidArgument(f"cluster must be a raftplug.Cluster: {type_name(cluster)} is not a subclass of it")
    if not isinstance(url, list | tuple):
        return None if url is None else _url_of(url)
    found = [each.strip() for given in url for each in urls.each_of(_url_of(given))]
    if not 1 <= len(found) <= _MOST_SERVERS:
        raise InvalidArgument(f"give from 1 to {_MOST_SERVERS} servers, not {len(found)}")
    if len({each if type(each) is str else id(each) for each in found}) < len(found):
        raise InvalidArgument("the same URL is given twice: several URLs must name independent servers")
    several = urls.Several(", ".join(f"{urls.scheme_of(each)}://" for each in found))
    several.urls = tuple(found)
    return several if len(found) > 1 else found[0]


def _url_of(url: object) -> str:
    if isinstance(url, str):
        return url
    from raftplug.transport.redis.objects import url_of  # Other transports do not need redis-py, 100 ms to import.

    return url_of(url)


def room_in_one_message(cluster: Cluster) -> int:
    """Return how many bytes an item may have without being split."""
    return getattr(cluster, "largest_message", LARGEST_MESSAGE) - MESSAGE_OVERHEAD


def frame_bytes(cluster: Cluster, wanted: int) -> int:
    """Return how many bytes the items of one frame may have together.  Half a message is left for their headers."""
    return min(wanted, room_in_one_message(cluster) // 2)


def room_in_messages(cluster: Cluster, settings: Settings) -> int:
    """Return how many bytes one item may have so that it is delivered, whole or in fragments (see wire/lanes.py).

    Raises:
        InvalidArgument: the settings allow larger items.
    """
    room = room_in_one_message(cluster)
    if room + MESSAGE_OVERHEAD >= _UNSPLIT_BYTES:
        room = max(room, _NEEDED_BYTES - MESSAGE_OVERHEAD)
    for name in ("max_transition_bytes", "max_append_bytes", "snapshot_piece_bytes"):
        if getattr(settings, name) > room:
            raise InvalidArgument(f"settings: {name} must be at most {room}, the transport's message size limit")
    return room
