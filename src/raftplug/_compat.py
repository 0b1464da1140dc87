"""The names of earlier releases.  They still work, with a DeprecationWarning.

Every layer may import this module, so it imports nothing of raftplug at the top.
"""

from __future__ import annotations

import sys
import warnings
from collections.abc import Callable
from functools import wraps
from importlib import import_module
from typing import Any, Final, TypeVar

_Class = TypeVar("_Class", bound=type)
_LIBRARY: Final = frozenset({"abc", "raftplug", "raftplug_http", "raftplug_kv", "raftplug_primitives", "importlib"})

# By earlier module: the present modules of its names.  "old=new" is a name that changed as well.
MOVED: Final = {
    "backup": {"client.backup": "Backup Progress Writer", "client.restore": "Restored fill restore restored_cluster"},
    "client": {"client.client": "Client", "client.deprecated_loop": "ClientLoop", "client.status": "merge_status"},
    "cluster": {
        "ids": "Id is_client",
        "transport.cluster": "Cluster",
        "wire.directory_record": "read_record",
        "transport.memory": "MemoryCluster MemoryHub open_memory",
    },
    "embedded": {"transport.embedded_server": "EmbeddedServer server_version"},
    "events": {"node.events": "KINDS LOST Event Events Subscription call_for_each"},
    "node": {"node.loop": "NodeLoop", "node.node": "Node"},
    "redis_streams": {"transport.redis.streams": "RedisStreams", "transport.redis.stream_ids": "START Cursor"},
    "replica": {"replica.little_raft": "Replica"},
    "storage": {
        "storage.directory": "os_errors sync",
        "storage.disk": "SQLiteStorage=DirectoryStorage",
        "storage.interface": (
            "Discarded Heard=PeerIncarnation Identity Incoming Piece Storage Stored=StoredGroup StoredSnapshot Write"
        ),
        "storage.opening": "FILE_NAME",
        "storage.records": "MemoryStorage RecordStorage pieces_named_by",
        "storage.rows": "Delete MemoryRows Put Transactional",
    },
}

# What to use for a name of `MOVED` that `raftplug` itself does not export.  The others have no public replacement.
_INSTEAD: Final = {
    name: advice
    for advice, names in {
        "raftplug.transport.embedded_server.EmbeddedServer": "EmbeddedServer",
        "raftplug.Client": "ClientLoop",
        "raftplug.Client.backup": "Backup Writer",
        "raftplug.Client.status": "merge_status",
        "raftplug.Node": "NodeLoop",
        "raftplug.Node.subscribe": "Events Subscription",
        "the command `raftplug restore`": "Restored fill restore restored_cluster",
        "a memory:// URL": "MemoryCluster MemoryHub open_memory",
        "a redis:// URL": "RedisStreams",
        "the argument data_dir of raftplug.Node": "SQLiteStorage",
    }.items()
    for name in names.split()
}


def deprecated(old: str, new: str | None) -> None:
    """Warn "`old` is deprecated: use `new`", at the nearest line on the stack that is not raftplug's own."""
    frame, level = sys._getframe(), 1
    while frame.f_back is not None and str(frame.f_globals.get("__name__")).partition(".")[0] in _LIBRARY:
        frame = frame.f_back
        level += "importlib._bootstrap" not in frame.f_code.co_filename  # `warnings` does not count those frames.
    advice = "it has no public replacement" if new is None else f"use {new}"
    warnings.warn(f"{old} is deprecated: {advice}", DeprecationWarning, stacklevel=level)


def moved(module: str) -> Callable[[str], Any]:
    """Return the `__getattr__` of a module whose names are in `MOVED`."""
    homes = {
        name.partition("=")[0]: (f"raftplug.{home}", name.rpartition("=")[2])
        for home, names in MOVED[module.removeprefix("raftplug.")].items()
        for name in names.split()
    }

    def find(name: str) -> Any:
        if name == "__all__":
            return list(homes)
        if name not in homes:
            raise AttributeError(f"module {module!r} has no attribute {name!r}")
        home, new = homes[name]
        deprecated(
            f"{module}.{name}", f"raftplug.{new}" if new in sys.modules["raftplug"].__all__ else _INSTEAD.get(name)
        )
        return getattr(import_module(home), new)

    return find


def renamed(**names: str) -> Callable[[_Class], _Class]:
    """Return a class decorator: the fields `old="new"` keep their earlier names, as attributes and as keywords."""

    def decorate(cls: Any) -> Any:
        def present(name: str) -> str:
            if name in names:
                deprecated(f"{cls.__name__}.{name}", f"{cls.__name__}.{names[name]}")
            return names.get(name, name)

        def attribute(old: str) -> property:
            return property(lambda self: getattr(self, present(old)))

        def construct(self: Any, *arguments: Any, **keywords: Any) -> None:
            ordered = sorted(keywords, key=names.__contains__)  # The earlier name wins: `replace` passes both.
            original(self, *arguments, **{present(name): keywords[name] for name in ordered})

        original = cls.__init__
        cls.__init__ = wraps(original)(construct)
        for old in names:
            setattr(cls, old, attribute(old))
        return cls

    return decorate


def accept_repair(storage: Any) -> None:
    """Let a subclass of `Storage` whose `load` takes only the group ignore `repair`: it refuses a damaged log."""
    from inspect import isfunction  # Imported here: `--help` does not need it.

    from raftplug._util.signatures import signature_of

    load = vars(storage).get("load")
    if isfunction(load) and load.__code__.co_argcount == 2 and len(signature_of(load).parameters) == 2:
        deprecated(f"{storage.__name__}.load(group)", "load(group, repair=False)")
        storage.load = lambda self, group, repair=False: load(self, group)


class StatusRow(dict[str, Any]):
    """The result of `Node.status`, which warns of its old key."""

    def __getitem__(self, key: str) -> Any:
        if key == "quiet":
            deprecated('status()["quiet"]', 'status()["quiesced"]')
        return super().__getitem__(key)


class AppliedLog:
    """The `log` of a simulated register, for a caller that gives the function `applied(count, history)`."""

    def __init__(self, applied: Callable[[int, int], None]) -> None:
        deprecated("Register(applied)", "Register(log)")
        self._applied = applied

    def executed(self, count: int, history: int, transition: Any, outcome: Any) -> None:
        self._applied(count, history)

    def loaded(self, count: int, history: int) -> None:
        self._applied(count, history)
