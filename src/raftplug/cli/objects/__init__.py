"""`raftplug objects`: see and correct the objects of a `Replicated` class.  Each subcommand is a module."""

from __future__ import annotations

import click

from raftplug.cli.objects import export, keys, set, show, timers


@click.group("objects")
def command() -> None:
    """See, export and correct the objects of a Replicated class.

    The commands work for keyed objects and for a single instance, and do not need the class.

    \b
    Example:
      raftplug objects show alice --redis redis://localhost:6379 --group wallets
    """


command.add_command(show.command)
command.add_command(keys.command)
command.add_command(export.command)
command.add_command(set.command)
command.add_command(timers.command)
