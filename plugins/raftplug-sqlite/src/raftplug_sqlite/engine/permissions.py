"""Decides what a user's statement may do.  SQLite's authorizer asks about each action while preparing a statement."""

from __future__ import annotations

import enum
from typing import Any, Final

import apsw

from raftplug_sqlite.results import NotReadOnly, Refused, unsupported

_READS: Final = {apsw.SQLITE_SELECT, apsw.SQLITE_READ, apsw.SQLITE_FUNCTION, apsw.SQLITE_RECURSIVE}
_WRITES: Final = {apsw.SQLITE_INSERT, apsw.SQLITE_UPDATE, apsw.SQLITE_DELETE}
_REFUSED: Final = {
    apsw.SQLITE_ATTACH: "ATTACH",
    apsw.SQLITE_DETACH: "DETACH",
    apsw.SQLITE_TRANSACTION: "BEGIN, COMMIT or ROLLBACK as a statement",
}
_LISTS: Final = {
    "table_info",
    "table_xinfo",
    "table_list",
    "index_list",
    "index_info",
    "index_xinfo",
    "foreign_key_list",
    "foreign_key_check",
    "integrity_check",
    "quick_check",
}
_WRITABLE: Final = {"user_version", "application_id", "defer_foreign_keys"}
_READABLE: Final = {
    *_WRITABLE,
    *("foreign_keys", "page_size", "page_count", "freelist_count", "encoding", "read_uncommitted"),
}
_READABLE_2: Final = {*_READABLE, "auto_vacuum", "journal_mode", "recursive_triggers", "legacy_alter_table"}
_UNREADABLE: Final = {  # These pragmas have side effects even without a value, or reveal the node's paths.
    *("optimize", "shrink_memory", "wal_checkpoint", "incremental_vacuum"),
    *("database_list", "temp_store_directory", "data_store_directory"),
}


class Mode(enum.Enum):
    """What a statement is allowed to do."""

    OWN = enum.auto()
    """An internal statement of raftplug, which is unrestricted."""
    READ = enum.auto()
    """A query, which may only read and is not logged."""
    ROWS = enum.auto()
    """Read and change rows.  The writing connection caches users' statements only in this mode."""
    SCHEMA = enum.auto()
    """Like `ROWS`, but may also change the schema, statistics and settings."""
    SAVEPOINTS = enum.auto()
    """Like `SCHEMA`, but may also use savepoints."""


def alters(mode: Mode, revision: int, action: int, first: Any, second: Any, database: Any) -> bool:
    """Authorize an action, and return whether it may change the schema, statistics or settings.

    Raise a ValueError if the action is not allowed.

    Args:
        mode: what the statement may do, such as only read, or also change rows.
        revision: the revision of the execution rules: see engine.py.
        action, first, second, database: the arguments of SQLite's authorizer callback.  `first` and `second` are
            details, such as a table name, or a pragma's name and value.
    """
    if mode is Mode.OWN or action in _READS:
        return False
    if action in _REFUSED:
        unsupported(_REFUSED[action])
    if action == apsw.SQLITE_CREATE_VTABLE and revision == 1:
        unsupported("a virtual table")
    if action == apsw.SQLITE_INSERT and database == "temp":
        unsupported("a temporary table, view or trigger")
    if action in _WRITES and (mode is Mode.READ or not first.startswith("sqlite_")):
        # Allow a write even in a read-only query, so that EXPLAIN of a write works.  Without EXPLAIN, the query is
        # rejected later, just before it runs.
        return False
    if action == apsw.SQLITE_PRAGMA:
        name = first.lower()
        if name in _LISTS or (second is None and _is_readable(name, mode, revision)):
            if mode is not Mode.ROWS:
                return False
        elif name not in _WRITABLE:
            # Clients parse this text (see errors.py).
            unsupported(f"this form of PRAGMA {name}")
    if mode is Mode.READ or mode is Mode.ROWS:
        raise NotReadOnly
    if action == apsw.SQLITE_SAVEPOINT and mode is not Mode.SAVEPOINTS:
        raise Refused("a savepoint needs an open transaction, and a call of its own")
    return action != apsw.SQLITE_SAVEPOINT


def takes_value(pragma: str) -> bool:
    """Return whether a statement may pass a value or an argument to this pragma."""
    return pragma in _LISTS or pragma in _WRITABLE


def _is_readable(name: str, mode: Mode, revision: int) -> bool:
    """Return whether a statement may read the pragma `name`.

    A statement in the Raft log may read only pragmas that are the same on all replicas, as listed for its `revision` of
    the execution rules.  A query (`Mode.READ`) may also read node-specific pragmas, since its result is not replicated.
    """
    return name not in _UNREADABLE if mode is Mode.READ else name in (_READABLE if revision == 1 else _READABLE_2)
