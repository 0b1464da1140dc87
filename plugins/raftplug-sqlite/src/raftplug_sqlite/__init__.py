"""Replicated SQLite with transactions.  The package re-exports `raftplug_sqlite.dbapi`, a DB-API 2.0 module."""

from collections.abc import Iterable
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Any

from raftplug import hookimpl

if TYPE_CHECKING:
    from raftplug_sqlite.dbapi import *  # noqa: F403

_LOWER_CASE = (
    *("__all__", "connect", "apilevel", "paramstyle", "threadsafety", "register_adapter", "register_converter"),
    *("sqlite_version", "sqlite_version_info"),
)


def _public(name: str) -> Any:
    """The package's `__getattr__`: return a public name of the DB-API module.

    Every raftplug process imports this package, so the DB-API module is imported only on first use.
    """
    if name.startswith("SQLITE_"):  # Such as the result codes that an exception's `sqlite_errorcode` holds.
        return getattr(import_module("sqlite3"), name)
    if name[:1].isupper() or name in _LOWER_CASE:
        return getattr(import_module("raftplug_sqlite.dbapi"), name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


# Hide `__getattr__` from type checkers, which would otherwise accept any attribute name on this module.
if not TYPE_CHECKING:
    __getattr__ = _public


def _machine(directory: Path, node_id: Any, options: dict[str, Any]) -> Any:
    """An SQLite database with transactions."""
    from raftplug_sqlite.machine import Machine

    return Machine(directory, node_id, options)


def _check_options(options: dict[str, Any]) -> None:
    from raftplug_sqlite.machine import Machine

    Machine.check_options(options)


def _check_snapshot(pieces: Iterable[bytes]) -> None:
    from raftplug_sqlite.backups import check_snapshot

    check_snapshot(pieces)


vars(_machine).update(check_options=_check_options, check_snapshot=_check_snapshot)


@hookimpl
def raftplug_state_machines() -> dict[str, Any]:
    return {"sqlite": _machine}


@hookimpl
def raftplug_services() -> dict[str, Any]:
    from raftplug_sqlite.rqlite import serve

    return {"rqlite": serve}


@hookimpl
def raftplug_commands() -> list[Any]:
    from raftplug_sqlite.command import sql

    return [sql]
