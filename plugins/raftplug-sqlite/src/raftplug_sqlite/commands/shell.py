"""Reads statements from the arguments, from a file, or from an interactive prompt that also accepts dot commands."""

from __future__ import annotations

import shlex
import sqlite3
import sys
from collections.abc import Sequence
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from typing import IO, Final

import click

from raftplug.cli import echo
from raftplug.errors import InvalidArgument, RaftplugError
from raftplug_sqlite.client import scripts
from raftplug_sqlite.commands.output import print_json, printable
from raftplug_sqlite.commands.session import Session

_HELP: Final = """\
.tables [PATTERN]    list tables and views; PATTERN is a LIKE pattern
.indexes [PATTERN]   list the indexes of matching tables
.schema [PATTERN]    show CREATE statements
.read FILE           run the statements in a file
.mode table|json     choose the output format
.quit                exit the shell (same as Ctrl-D)"""
_OWN: Final = "FROM sqlite_schema WHERE name NOT GLOB 'sqlite_*' AND tbl_name LIKE ?"
_LISTS: Final = {
    ".tables": f"SELECT name {_OWN} AND type IN ('table', 'view') ORDER BY name",
    ".indexes": f"SELECT name {_OWN} AND type = 'index' ORDER BY name",
    ".schema": f"SELECT sql || ';' AS sql {_OWN} ORDER BY rowid",
}


def run(session: Session, arguments: Sequence[str], file: IO[bytes] | None) -> None:
    """Run the statements in `arguments` if there are any, otherwise those in `file`, otherwise standard input."""
    if arguments:
        for text in arguments:
            if text.startswith("."):
                _dot(session, text)
            else:
                session.run_all(scripts.split(text))
    elif file or not sys.stdin.isatty():
        session.run_all(scripts.read(file or sys.stdin.buffer))
    else:
        _prompt(session)


def _prompt(session: Session) -> None:
    """Run the interactive shell until the user quits.  An error is printed, and discards any unfinished input."""
    with suppress(ImportError):
        import_module("readline")  # Gives input() line editing and history.
    echo("End a statement with a semicolon. Enter .help for commands.")
    splitter = scripts.Splitter()
    while True:
        try:
            line = input("...> " if not splitter.is_empty else "sql*> " if session.in_transaction else "sql> ")
            if splitter.is_empty and line.strip(" .;") in ("quit", "exit"):
                return
            if splitter.is_empty and line.lstrip().startswith("."):
                _dot(session, line)
            else:
                for statement in splitter.feed(line + "\n"):
                    session.run(statement.sql)
        except EOFError:
            echo()
            return
        except (KeyboardInterrupt, sqlite3.Error, RaftplugError, UnicodeError) as error:
            click.echo(f"Error: {printable(str(error))}" if str(error) else "", err=True)
            splitter = scripts.Splitter()


def _dot(session: Session, line: str) -> None:
    try:
        match shlex.split(line.rstrip("; ")):
            case [name, *pattern] if name in _LISTS and len(pattern) <= 1:
                result = session.ask(_LISTS[name], pattern or ["%"])
                if session.as_json:
                    print_json(result["columns"], session.rows(result))
                    return
                for (text,) in session.rows(result):
                    echo("\n".join(map(printable, text.expandtabs(4).splitlines())))
            case [".read", name]:
                with Path(name).expanduser().open("rb") as file:
                    session.run_all(scripts.read(file))
            case [".mode", "table" | "json" as mode]:
                session.as_json = mode == "json"
            case [".help"]:
                echo(_HELP)
            case _:
                raise InvalidArgument(f"invalid command {line.strip()!r}: see .help")
    except (OSError, ValueError) as error:
        raise InvalidArgument(str(error)) from None
