"""File handling for `raftplug sql load` and `raftplug sql dump`."""

from __future__ import annotations

import gzip
import os
import shutil
import stat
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
from raftplug_sqlite import dumps, loads, temporary
from raftplug_sqlite.client import Database
from raftplug_sqlite.command.output import Progress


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
    with TemporaryDirectory(prefix=".raftplug-sql-", dir=path.parent) as directory:
        part = Path(directory, path.name)
        part.touch(0o600)
        with part.open("wb") as file:
            with gzip.open(file, "wb", 6) if name.lower().endswith(".gz") else nullcontext(file) as target:
                write(target)
            file.flush()
            os.fsync(file.fileno())
        part.replace(path)
    written = path.stat()
    if os.name == "posix" and written.st_mode & (stat.S_IRGRP | stat.S_IROTH):  # As on an SMB share.
        mode = stat.S_IMODE(written.st_mode)
        click.echo(f"other users can read {name}: the file system sets mode {mode:o} instead of 600", err=True)
    return {"file": name, "format": kind, "bytes": written.st_size}
