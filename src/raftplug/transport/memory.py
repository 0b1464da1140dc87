"""The in-process transport, `memory://NAME`, for tests and experiments.

Each node or client has a `MemoryCluster`, which holds its inbox.  Transports that share a `MemoryHub` can reach each
other: the sender looks up the recipient on the hub, appends to its inbox, and wakes it.  The hub also stores the
discovery records.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable
from typing import Any, ClassVar, Final

from raftplug.base.ids import Id, is_client
from raftplug.errors import InvalidArgument
from raftplug.runtime.threads import REAL, Clock
from raftplug.transport.cluster import Cluster

_INBOX_MESSAGES: Final = 65_536
INBOX_BYTES: Final = 64 << 20
_Address = tuple[bytes, Id]  # (cluster, id); the cluster is empty for a client.


class MemoryHub:
    """Connects the `MemoryCluster`s of one process, and stores their discovery records.

    The hub itself uses no clock, threads or random numbers, so a single-threaded test on a fake clock is deterministic.

    Args:
        drop: called as drop(source id, target id, message) for every message, in the sender's thread.  If it returns
            True, the message is dropped.  None disables this filter.
        inbox_messages: while an inbox holds this many messages, further messages to it are dropped.
        inbox_bytes: while an inbox holds at least this many bytes, further messages to it are dropped.

    Attributes:
        clock: the clock that nodes and clients will use if they connect from now on.
    """

    _named: ClassVar[dict[str, MemoryHub]] = {}

    def __init__(
        self,
        drop: Callable[[Id, Id, bytes], bool] | None = None,
        inbox_messages: int = _INBOX_MESSAGES,
        inbox_bytes: int = INBOX_BYTES,
    ) -> None:
        self.drop = drop
        self.clock = REAL
        self.inbox_messages = inbox_messages
        self.inbox_bytes = inbox_bytes
        self.members: dict[_Address, MemoryCluster] = {}
        self.records: dict[tuple[Any, Any], dict[str, Any]] = {}
        self.lock = threading.Lock()

    @classmethod
    def named(cls, name: str) -> MemoryHub:
        """Return this process's hub called `name`, creating it if necessary."""
        return cls._named.setdefault(name, cls())


class MemoryCluster(Cluster):
    """An in-process transport that reaches every node and client on the same hub.

    Creating a second transport with the same id takes over that id's messages, as a restarted process would.

    Args:
        hub: the hub that connects this transport to the others.
        own_id: the id of this node or client.
        cluster: 16 bytes that identify the cluster.
    """

    def __init__(self, hub: MemoryHub, own_id: Id, cluster: bytes = bytes(16)) -> None:
        self._hub = hub
        self._id = own_id
        self._cluster = cluster
        self._inbox: deque[bytes] = deque()
        self._inbox_bytes = 0
        self._lock = threading.Lock()  # Guards the inbox: senders append to it in their own threads.
        self._wake_event = hub.clock.bell()
        self._record_key: tuple[Any, Any] | None = None
        self._address = self._address_of(own_id)
        with hub.lock:
            hub.members[self._address] = self

    def send_message(self, to_id: Id, message: bytes) -> None:
        """Append `message` to the inbox of `to_id`; it is lost if that inbox does not exist or is full."""
        hub = self._hub
        target = hub.members.get(self._address_of(to_id))
        if target is None or len(target._inbox) >= hub.inbox_messages or target._inbox_bytes >= hub.inbox_bytes:
            return
        if hub.drop is not None and hub.drop(self._id, to_id, message):
            return
        with target._lock:
            target._inbox.append(bytes(message))
            target._inbox_bytes += len(message)
        target._wake_event.set()

    def receive_messages(self) -> list[bytes]:
        """Return the messages that arrived since the last call, oldest first."""
        if not self._inbox:
            return []
        with self._lock:
            messages = list(self._inbox)
            self._inbox.clear()
            self._inbox_bytes = 0
        return messages

    def set_cluster(self, cluster: bytes) -> None:
        """Send to the nodes of `cluster` from now on.  For clients only: this transport keeps its address."""
        self._cluster = cluster

    def wait(self, timeout_s: float) -> None:
        """Block until a message arrives, `wake` is called, or `timeout_s` seconds have passed."""
        if not self._inbox:
            self._wake_event.wait(max(timeout_s, 0.0))
        self._wake_event.clear()

    def wake(self) -> None:
        """Make the current or the next `wait` return immediately.  Thread-safe."""
        self._wake_event.set()

    def announce(self, record: dict[str, Any]) -> None:
        """Publish this node's discovery record on the hub."""
        with self._hub.lock:
            self._record_key = (record.get("cluster"), record.get("id"))
            self._hub.records[self._record_key] = dict(record)

    def directory(self) -> list[dict[str, Any]]:
        """Return all discovery records on the hub."""
        with self._hub.lock:
            return [dict(record) for record in self._hub.records.values()]

    def close(self) -> None:
        """Remove the inbox and discovery record from the hub, unless a newer transport has taken over this id."""
        with self._hub.lock:
            if self._hub.members.get(self._address) is self:
                del self._hub.members[self._address]
                if self._record_key is not None:
                    self._hub.records.pop(self._record_key, None)

    def _address_of(self, id: Id) -> _Address:
        """Return the hub's lookup key for `id`.  A client's key omits the cluster, since client ids are unique."""
        return (b"" if is_client(id) else self._cluster, id)


def clock_of(url: str | None, cluster: Cluster | None) -> Clock:
    """Return the clock for a node or client: the hub's clock if it uses `memory://`, otherwise the real clock."""
    if isinstance(cluster, MemoryCluster):
        return cluster._hub.clock
    scheme, _, name = (url or "").partition("://")
    return MemoryHub.named(name.strip("/")).clock if scheme == "memory" else REAL


def open_memory(url: str, *, own_id: Id, cluster: bytes, **options: Any) -> MemoryCluster:
    """Open a transport on this process's hub called NAME.

    Args:
        url: memory://NAME
        own_id: the id of this node or client.
        cluster: 16 bytes that identify the cluster.
        options: ignored; accepts options meant for other transports.

    Raises:
        InvalidArgument: the URL has no name.
    """
    return MemoryCluster(MemoryHub.named(hub_name(url)), own_id, cluster)


def hub_name(url: str) -> str:
    """Return the NAME of `memory://NAME`; raises InvalidArgument if it has none."""
    name = url.partition("://")[2].strip("/")
    if not name:
        raise InvalidArgument("memory:// needs a name shared by its nodes and clients, such as memory://test")
    return name
