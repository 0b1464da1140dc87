"""The transport within one process, `memory://NAME`, for tests and for trying things out.

Each node or client has a `MemoryCluster`, which holds its inbox.  Those that share a `MemoryHub` reach each other: a
sender finds the target on the hub, appends to its inbox, and wakes it.  The hub also holds the directory.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable
from typing import Any, ClassVar, Final

from raftplug._base.ids import Id, is_client
from raftplug._util.threads import REAL, Clock
from raftplug.errors import InvalidArgument
from raftplug.transport.cluster import Cluster

_INBOX_MESSAGES: Final = 65_536
INBOX_BYTES: Final = 64 << 20
_Address = tuple[bytes, Id]  # The cluster, empty for a client, and the id.


class MemoryHub:
    """Connects the `MemoryCluster`s of one process: their inboxes, and a directory.

    It uses no clock, no thread and no random numbers, so a test on a fake clock in one thread is deterministic.

    Args:
        drop: called as drop(source id, target id, message) for every message, in the sender's thread; True loses the
            message.  None loses none.
        inbox_messages: an inbox with so many messages loses every further one.
        inbox_bytes: so does an inbox with so many bytes.

    Attributes:
        clock: the clock of the nodes and clients that connect from now on.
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
        """Return this process's hub of that name."""
        return cls._named.setdefault(name, cls())


class MemoryCluster(Cluster):
    """Reaches every node and client on the same hub.

    A second one with the same id takes the inbox over, as a restarted process does.

    Args:
        hub: the connection to the others.
        own_id: of this node or client.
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
        """Address the nodes of this cluster from now on.  The own address stays, so this is for clients."""
        self._cluster = cluster

    def wait(self, timeout_s: float) -> None:
        """Return when something arrived, `wake` was called, or `timeout_s` seconds passed."""
        if not self._inbox:
            self._wake_event.wait(max(timeout_s, 0.0))
        self._wake_event.clear()

    def wake(self) -> None:
        """Make the current or the next `wait` return at once.  Any thread."""
        self._wake_event.set()

    def announce(self, record: dict[str, Any]) -> None:
        """Publish this process's record on the hub."""
        with self._hub.lock:
            self._record_key = (record.get("cluster"), record.get("id"))
            self._hub.records[self._record_key] = dict(record)

    def directory(self) -> list[dict[str, Any]]:
        """Return the record of each process on the hub."""
        with self._hub.lock:
            return [dict(record) for record in self._hub.records.values()]

    def close(self) -> None:
        """Withdraw the record and the inbox, unless a later one with the same id has taken them over."""
        with self._hub.lock:
            if self._hub.members.get(self._address) is self:
                del self._hub.members[self._address]
                if self._record_key is not None:
                    self._hub.records.pop(self._record_key, None)

    def _address_of(self, id: Id) -> _Address:
        """Return the key of a process on the hub.  The id of a client is unique without a cluster."""
        return (b"" if is_client(id) else self._cluster, id)


def clock_of(url: str | None, cluster: Cluster | None) -> Clock:
    """Return the clock of a node or client on this URL or transport: the hub's for `memory://`, else real time."""
    if isinstance(cluster, MemoryCluster):
        return cluster._hub.clock
    scheme, _, name = (url or "").partition("://")
    return MemoryHub.named(name.strip("/")).clock if scheme == "memory" else REAL


def open_memory(url: str, *, own_id: Id, cluster: bytes, **options: Any) -> MemoryCluster:
    """Open `memory://NAME`: this process's hub of that name.

    Args:
        url: memory://NAME
        own_id: of this node or client.
        cluster: 16 bytes that identify the cluster.
        options: those of other transports; ignored.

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
