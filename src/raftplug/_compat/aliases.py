"""Keeps the module paths of earlier releases importable, through the `Finder` that `raftplug` installs.

Every layer may import this module, so its only top-level import from raftplug is `_deprecations`.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any, Final

from raftplug._deprecations import deprecated

# Maps (old package, new package) to the modules that moved as a whole.  "old=new" is a module that was also renamed.
_FOLDERS: Final = {
    ("", "_base"): "constants ids operations protocol settings statuses version",
    ("", "_compat"): "_compat=deprecations",
    ("", "_machine"): "adapters apply_context failures fingerprint machine_factory state_machine",
    ("", "classes"): "replicated_class",
    ("_compat", "typed"): "earlier_types",
    ("_machine", ""): "hooks",
    ("_util", ""): "syncs=system",
    ("classes", "classes.calling"): "proxies workers",
    ("classes", "classes.evolution"): "additions aside edits",
    ("classes", "classes.scan"): "bytecode hazards safety scan set_order steps",
    ("classes", "classes.store"): "store",
    ("classes", "classes.tracking"): "carried collector commit constants containers current records sharing sizes",
    ("classes.evolution", "classes.evolution"): "lineage=timer_matching shapes=schemas",
    ("classes.keyed", "classes.calling"): "proxies=keyed_proxies",
    ("classes.keyed", "classes.evolution"): "migration_steps",
    ("classes.keyed", "classes.keyed"): "editions=schema_versions",
    ("classes.ledger", "classes.ledger"): "marks=request_fingerprints receipts=idempotency_records",
    ("classes.ledger", "classes.calling"): "workers",
    ("cli", ""): "file_limit=system",
    ("cli", "client"): "config_paths",
    ("client", "_compat"): "deprecated_loop",
    ("kit.listener", "_util"): "expiry",
    ("node", "node"): "gathering=request_batcher",
    ("node", "node.monitoring"): "events health measurements overview",
    ("node", "node.peers"): "balance campaigns lateness peers probes rest succession",
    ("node", "node.registry"): "announcements deciding group_list outsiders profiles registry stored_members",
    ("node", "node.start"): "founding=startup_checks joining recovery",
    ("node", "node.trust"): "admission handshake incarnations refusals",
    ("node.start", "node.start"): "founding=startup_checks residence=last_location",
    ("replica", "replica"): "requests=dispatch standing=replica_status",
    ("replica", "replica.apply"): "applier checksums job pace replay results transition_states",
    ("replica", "replica.leader"): "leadership quiescence stuck ticks upgrades versions",
    (
        "replica",
        "replica.members",
    ): "backups cluster_identity directory_ids live_quorum liveness membership replacement",
    ("replica", "replica.requests"): "concurrent_reads proposals reads waits",
    ("replica", "replica.snapshots"): "checkpoints compaction install snapshot_steps snapshots",
    ("replica.agreement", "_compat"): "vote",
    ("replica.agreement", "replica.apply"): "trail",
    ("replica.agreement", "replica.agreement"): "healing=resync",
    ("replica.snapshots", "replica.snapshots"): "donor=patch_source",
    ("storage", "_compat"): "format2 migration",
    ("testing.simulation", "testing.simulation"): "ledger=executions",
    ("transport.redis", "transport.redis"): "answers=reply_budget connection=routes entrance=connect_probe",
}
MODULES: Final = {
    f"raftplug.{old}.{name.partition('=')[0]}".replace("..", "."): (
        f"raftplug.{new}.{name.rpartition('=')[2]}".replace("..", ".")
    )
    for (old, new), names in _FOLDERS.items()
    for name in names.split()
}
"""Maps the old path of each moved module to its current path.  Both import the same module, without a warning."""

# Modules that no longer exist, and what to use instead.  `MOVED` lists the names that they defined.
_DISSOLVED: Final = {
    "raftplug.backup": "raftplug.Client.backup and the command `raftplug restore`",
    "raftplug.cluster": "raftplug.Cluster and memory:// URLs",
    "raftplug.embedded": "raftplug.transport.embedded_server",
    "raftplug.events": "raftplug.Event and raftplug.Node.subscribe",
    "raftplug.node.housekeeping": "raftplug.Node",
    "raftplug.redis_streams": "a redis:// URL",
}

# For each old module, maps current modules to the names that moved there.  "old=new" is a name that also changed.
MOVED: Final = {
    "backup": {"client.backup": "Backup Progress Writer", "client.restore": "Restored fill restore restored_cluster"},
    "client": {"client.client": "Client", "_compat.deprecated_loop": "ClientLoop", "client.status": "merge_status"},
    "cluster": {
        "_base.ids": "Id is_client",
        "transport.cluster": "Cluster",
        "wire.directory_record": "read_record",
        "transport.memory": "MemoryCluster MemoryHub open_memory",
    },
    "embedded": {"transport.embedded_server": "EmbeddedServer server_version"},
    "events": {"node.monitoring.events": "KINDS LOST Event Events Subscription call_for_each"},
    "node": {"node.loop": "NodeLoop", "node.node": "Node"},
    "node.housekeeping": {"node.loop": "Housekeeping=NodeLoop Owner=NodeLoop"},
    "redis_streams": {"transport.redis.streams": "RedisStreams", "transport.redis.stream_ids": "START Cursor"},
    "replica": {"replica.little_raft": "Replica"},
    "storage": {
        "storage.disk": "SQLiteStorage=DirectoryStorage",
        "storage.filesystem": "os_errors sync",
        "storage.interface": (
            "Discarded Heard=PeerIncarnation Identity Incoming Piece Storage Stored=StoredGroup StoredSnapshot Write"
        ),
        "storage.opening": "FILE_NAME",
        "storage.records": "MemoryStorage RecordStorage",
        "storage.row_format": "pieces_named_by",
        "storage.rows": "Delete MemoryRows Put Transactional",
    },
}

# The replacement for each name in `MOVED` that `raftplug` does not export.  Names not listed have no public one.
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


class Finder:
    """Finds and loads the modules in `MODULES` and `_DISSOLVED`.  It runs last, so it slows down no other import."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        loader: Any = self
        return ModuleSpec(name, loader) if name in MODULES or name in _DISSOLVED else None

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        name = module.__name__
        if name in MODULES:
            sys.modules[name] = import_module(MODULES[name])  # An import returns the entry it then finds here.
        else:
            deprecated(name, _DISSOLVED[name])
            vars(module)["__getattr__"] = moved(name)


def moved(module: str) -> Callable[[str], Any]:
    """Return a module-level `__getattr__` that resolves the submodules and names that have moved out of `module`."""
    homes = {
        name.partition("=")[0]: (f"raftplug.{home}", name.rpartition("=")[2])
        for home, names in MOVED.get(module.removeprefix("raftplug."), {}).items()
        for name in names.split()
    }

    def find(name: str) -> Any:
        if name == "__all__":
            return list(homes)
        if f"{module}.{name}" in MODULES:
            return import_module(f"{module}.{name}")
        if name not in homes:
            raise AttributeError(f"module {module!r} has no attribute {name!r}")
        home, new = homes[name]
        deprecated(
            f"{module}.{name}", f"raftplug.{new}" if new in sys.modules["raftplug"].__all__ else _INSTEAD.get(name)
        )
        return getattr(import_module(home), new)

    return find


def forwarded(package: str) -> Callable[[str], Any]:
    """Return a `__getattr__` for a package that took over an old module's path.  It forwards to the moved module."""

    def find(name: str) -> Any:
        from importlib.util import find_spec

        if name.startswith("__") or find_spec(f"{package}.{name}"):  # Importing a submodule calls this first.
            raise AttributeError(f"module {package!r} has no attribute {name!r}")
        return getattr(import_module(MODULES[package]), name)

    return find
