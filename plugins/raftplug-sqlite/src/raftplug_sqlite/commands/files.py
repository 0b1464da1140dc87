"""File handling for `raftplug sql load` and `raftplug sql dump`."""

from __future__ import annotations

import gzip
import shutil
import sys
from collections.abc import Collection
from contextlib import ExitStack, nullcontext
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import click

from raftplug import Consistency
from raftplug.cli import binary_stdout
from raftplug.errors import InvalidArgument
from raftplug.kit.files import new_file
from raftplug_sqlite import temporary
from raftplug_sqlite.client import Database, dumps, loads
from raftplug_sqlite.commands.output import Progress


def load(database: Database, name: str, replace: bool) -> dict[str, int]:
    """Load a file.  A pipe is first read to its end, so that a slow pipe does not block other writers."""
    with ExitStack() as stack:
        path = Path(name)
        if name == "-" or not path.is_file():
            directory = stack.enter_context(TemporaryDirectory(prefix="raftplug-sql-"))
            path = Path(directory, "input")
            with click.open_file(name, "rb") as source, temporary.writing(path) as file:
                shutil.copyfileobj(source, file)
        return loads.load(database, path, replace=replace, progress=Progress("loaded"))


def dump(
    database: Database, name: str, kind: str | None, replace: bool, tables: Collection[str], consistency: Consistency
) -> dict[str, Any] | None:
    """Dump the database to standard output, or to a file that appears only once it is complete."""
    is_database = name.lower().removesuffix(".gz").endswith((".db", ".db3", ".sqlite", ".sqlite3"))
    kind = kind or ("sqlite" if is_database else "sql")
    write = partial(
        dumps.dump,
        database,
        as_text=kind == "sql",
        tables=tables,
        consistency=consistency,
        copied=Progress("copied"),
        written=Progress("wrote"),
    )
    if name == "-":
        if kind != "sql" and sys.stdout.isatty():
            raise InvalidArgument("refusing to write a SQLite file to a terminal: give a FILE")
        with binary_stdout() as stdout:
            write(stdout)
        return None
    path = Path(name).resolve()
    if not path.parent.is_dir() or (path.exists() and not path.is_file()):
        raise InvalidArgument(f"{name} must be a regular file in an existing directory, or -")
    if path.exists() and not replace:
        raise InvalidArgument(f"{name} exists: add --replace")
    for journal in (Path(f"{path}-wal"), Path(f"{path}-journal")):
        if journal.exists() and journal.stat().st_size:
            raise InvalidArgument(f"SQLite would apply {journal} to the dump: choose another FILE")
    is_compressed = name.lower().endswith(".gz")
    with (
        new_file(str(path)) as file,
        gzip.GzipFile(path, "wb", 6, file) if is_compressed else nullcontext(file) as target,
    ):
        write(target)
    return {"file": name, "format": kind, "bytes": path.stat().st_size}
