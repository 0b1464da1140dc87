"""`ThreeNodes`: a whole cluster inside the test process."""

from __future__ import annotations

import contextlib
import os
import shutil
import tempfile
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, cast

from raftplug import system
from raftplug.base.ids import Id, names_digest
from raftplug.base.settings import Settings
from raftplug.client.client import Client
from raftplug.errors import InvalidArgument
from raftplug.machine.machine_factory import for_node
from raftplug.node.loop import NodeLoop
from raftplug.node.loop_thread import LoopThread
from raftplug.node.node import Node
from raftplug.storage.records import RecordStorage
from raftplug.storage.rows import MemoryRows
from raftplug.transport.memory import MemoryHub

_IDS: Final = ("n1", "n2", "n3")


class _Node(Node):
    is_killed = False

    def __init__(self, id: Id, directory: Path, rows: MemoryRows, **options: Any) -> None:
        """Create a node that stores its data in `directory`.

        On Windows the log and the snapshots are kept in `rows` instead, and `directory` holds only the state machine's
        files.
        """
        is_new = not directory.exists()
        if system.IS_POSIX:
            options["data_dir"] = directory
        else:
            directory.mkdir(exist_ok=True)
            self._scratch = str(directory)
            (group,) = options["groups"]
            options["storage"] = RecordStorage(rows, id, cluster=names_digest(group, _IDS), bootstrap=is_new)
        super().__init__(id, peers=_IDS, bootstrap=is_new, **options)
        self._runtime.warns_of_sigterm = False  # The data is temporary anyway.

    def _hand_over(self, loop: NodeLoop) -> None:
        if not self.is_killed:
            super()._hand_over(loop)

    def _save(self, loop: NodeLoop, thread: LoopThread) -> None:
        if not self.is_killed:
            super()._save(loop, thread)


class ThreeNodes:
    """A context manager that runs three nodes and a client in this process, by default over `memory://`.

    ::

        with ThreeNodes(Counter) as three:
            three.client.propose({"add": 1})
            three.kill(three.client.status()["leader"])
            assert three.client.propose({"add": 1}) == 2

    The nodes use threads, real time, and temporary data directories that are removed on exit.  On Windows they keep
    their logs and snapshots in memory instead.

    Args:
        machine: the state machine's class, another factory for it, or the name of an installed state machine.
        settings: the settings of the nodes and the client.
        options: passed to the state machine factory, if it requires an `options` argument.
        url: the URL of a Redis server or another transport, to use instead of `memory://`.
        prefix: the Redis key prefix.  Clusters that use the same group name on one Redis need different prefixes.
        group: the name of the cluster's only group.

    Attributes:
        url (str): the transport's URL, for connecting more clients.
        prefix: the key prefix, for connecting more clients.
        nodes: the running nodes by id.  The ids are "n1", "n2" and "n3".
        client: a client connected to the group.
    """

    client: Client

    def __init__(
        self,
        machine: Callable[..., Any] | str,
        settings: Settings | None = None,
        *,
        options: Mapping[str, Any] | None = None,
        url: str | None = None,
        prefix: str = "raftplug",
        group: str = "default",
    ) -> None:
        if not isinstance(machine, str) and not callable(machine):
            raise InvalidArgument(f"machine must be a class, a factory or a name: pass {type(machine).__name__} itself")
        name = f"three-{os.urandom(8).hex()}"
        self.url = f"memory://{name}" if url is None else url
        self.prefix = prefix
        self._group = group
        self.nodes: dict[Id, Node] = {}
        self._machine = machine
        self._options = options or {}
        self._settings = settings
        self._killed: set[Id] = set()
        self._hub = MemoryHub.named(name)
        self._hub.drop = lambda source, target, message: source in self._killed or target in self._killed
        self._ending = contextlib.ExitStack()
        self._directory = Path()
        self._is_open = False

    if not TYPE_CHECKING:

        def __getattr__(self, name: str) -> Any:
            advice = ": use it in a `with` block" if name == "client" else ""
            raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}{advice}")

    def __enter__(self) -> ThreeNodes:
        self._killed.clear()
        self._rows: dict[Id, MemoryRows] = {id: MemoryRows() for id in _IDS}
        with contextlib.ExitStack() as ending:
            self._directory = Path(tempfile.mkdtemp(prefix="raftplug-"))
            # Windows cannot remove a file that a state machine has left open.
            ending.callback(shutil.rmtree, self._directory, ignore_errors=not system.IS_POSIX)
            ending.callback(self._stop)
            for id in _IDS:
                self._start(id)
            self.client = ending.enter_context(
                Client(self.url, self._group, prefix=self.prefix, settings=self._settings)
            )
            self._ending = ending.pop_all()
        self._is_open = True
        return self

    def __exit__(self, *_: object) -> None:
        try:
            self._ending.close()
        finally:
            self._is_open = False

    def kill(self, id: Id) -> None:
        """Stop a node as a crash would, without a leadership transfer or a snapshot.  Its data directory remains."""
        if id not in self.nodes:
            raise KeyError(f"node {id!r} is not running; the running nodes are {list(self.nodes)}")
        node = self.nodes.pop(id)
        self._killed.add(id)
        cast("_Node", node).is_killed = True
        node.stop()

    def restart(self, id: Id) -> None:
        """Restart a node from its data directory, with a new state machine.  If it is running, kill it first."""
        self._require_open()
        if id not in _IDS:
            raise InvalidArgument(f"there is no node {id!r}; the nodes are {list(_IDS)}")
        if id in self.nodes:
            self.kill(id)
        self._killed.discard(id)
        self._start(id)

    def _require_open(self) -> None:
        if not self._is_open:
            raise InvalidArgument("the cluster is not open: use it in a `with` block")

    def _start(self, id: Id) -> None:
        machine = {"groups": {self._group: for_node(self._machine)}, "machine_options": {self._group: self._options}}
        options: dict[str, Any] = {"url": self.url, "prefix": self.prefix, "settings": self._settings, **machine}
        self.nodes[id] = _Node(id, self._directory / str(id), self._rows[id], **options).start()

    def _stop(self) -> None:
        for id in list(self.nodes):
            self.kill(id)
