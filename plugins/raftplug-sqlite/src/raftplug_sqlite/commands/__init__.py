"""The `raftplug sql` command.  SQLite is imported only when the command runs."""

from __future__ import annotations

from typing import IO

import click

from raftplug import Consistency
from raftplug.cli import Target, echo, emit, request_options
from raftplug.errors import QueryFailed, TransitionFailed
from raftplug.facade import sync
from raftplug.kit.groups import require_machine


@click.command("sql")
@click.argument("arguments", nargs=-1, metavar="[SQL... | load FILE | dump [FILE] | transactions | kill ID]")
@click.option("-f", "--file", type=click.File("rb"), help="Run the statements in a file, stopping at the first error.")
@click.option(
    "--consistency",
    type=click.Choice(["linearizable", "lease", "stale"]),
    default="linearizable",
    show_default=True,
    help="The read consistency for queries and dumps.",
)
@click.option(
    "--format",
    "kind",
    type=click.Choice(["sql", "sqlite"]),
    help="The dump format. The default is sqlite if FILE ends in .db, .db3, .sqlite or .sqlite3, and otherwise sql.",
)
@click.option("--table", "tables", multiple=True, metavar="NAME", help="Dump only this table; can be repeated.")
@click.option("--replace", is_flag=True, help="Let a SQLite file replace a non-empty database, or dump overwrite FILE.")
@request_options(30.0)
def sql(
    arguments: tuple[str, ...],
    file: IO[bytes] | None,
    consistency: Consistency,
    kind: str | None,
    tables: tuple[str, ...],
    replace: bool,
    target: Target,
    timeout: float,
    as_json: bool,
) -> None:
    """Run SQL, open a shell, or load and dump a database.

    Without arguments, the command reads statements from standard input. On a terminal, it opens an interactive shell.

    `load FILE` atomically loads SQL text or a SQLite file; the latter replaces the whole database. `dump FILE` writes
    the database in either format. FILE may be - for standard input or output, or end in .gz for gzip compression.

    `transactions` lists the open transaction and the transactions waiting for it. `kill ID` rolls a transaction back.
    """
    import sqlite3

    from raftplug_sqlite.client import Database
    from raftplug_sqlite.commands import files, shell, transactions
    from raftplug_sqlite.commands.output import printable
    from raftplug_sqlite.commands.session import Session

    action, *names = arguments or ("",)
    if file and arguments:
        raise click.UsageError("give either --file or arguments")
    if (action == "load" and len(names) != 1) or (action == "dump" and len(names) > 1):
        raise click.UsageError(f"{action} takes one FILE")
    if (action == "kill" and len(names) != 1) or (action == "transactions" and names):
        raise click.UsageError("kill takes one ID, and transactions no argument")
    if ((kind or tables) and action != "dump") or (replace and action not in ("load", "dump")):
        raise click.UsageError("--format and --table apply to dump, and --replace to load and dump")
    name = names[0] if names else "-"
    if action == "dump" and name == "-" and as_json:
        raise click.UsageError("dump --json needs a FILE")
    try:
        with target.connect() as client:
            database = Database(client, timeout=timeout)
            if action == "load":
                emit(files.load(database, name, replace), as_json)
            elif action == "kill":
                emit(transactions.kill(client, name, timeout), as_json)
            elif action == "transactions":
                rows = transactions.listed(client, timeout)
                emit(rows, as_json) if rows or as_json else echo("no transaction is open")
            elif action == "dump":
                if summary := files.dump(database, name, kind, replace, tables, consistency):
                    emit(summary, as_json)
            else:
                with Session(database, consistency, as_json) as session:
                    shell.run(session, arguments, file)
    except (QueryFailed, TransitionFailed):
        with target.connect() as client:
            sync(require_machine)(client, "sqlite", "Machine")
        raise
    except BrokenPipeError:
        raise
    except (sqlite3.Error, OSError, UnicodeError) as error:
        raise click.ClickException(printable(". ".join([str(error), *getattr(error, "__notes__", ())]))) from None
