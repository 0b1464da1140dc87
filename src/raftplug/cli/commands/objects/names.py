"""`raftplug objects owner` and `names`: look up the unique names that keyed objects have claimed."""

from __future__ import annotations

from typing import Any

import click

from raftplug.cli import options, output
from raftplug.cli.commands.objects.keys import print_keys
from raftplug.errors import InvalidArgument, QueryFailed
from raftplug.inspection.foreign import short


@click.command("owner")
@click.argument("name")
@options.request_options()
def owner(target: options.Target, timeout: float, as_json: bool, name: str) -> None:
    """Print the key of the object that has the unique name NAME.

    The exit status is 1 if no object has it. With --json, the key is then null.

    \b
    Example:
      raftplug objects owner mail:alice@example.com --redis redis://localhost:6379 --group accounts
    """
    from raftplug.classes.calls import OWNER, checked_key

    key = _ask(target, timeout, {OWNER: checked_key(name, "a name")})
    if as_json:
        output.emit_json({"key": key})
    elif key is None:
        output.note(f"no object has the name {short(name)}")
    else:
        print_keys([key], as_json=False)
    if key is None:
        raise SystemExit(1)


@click.command("names")
@click.argument("name", metavar="KEY")  # The name `key` is taken by --key-file.
@options.request_options()
def names(target: options.Target, timeout: float, as_json: bool, name: str) -> None:
    """List the unique names of the object KEY, one per line.

    \b
    Example:
      raftplug objects names alice --redis redis://localhost:6379 --group accounts
    """
    from raftplug.classes.calls import NAMES, checked_key

    found = _ask(target, timeout, {NAMES: checked_key(name)}) or []
    if as_json:
        output.emit_json({"names": found})
    else:
        print_keys(found, as_json=False)


def _ask(target: options.Target, timeout: float, query: Any) -> Any:
    from raftplug.classes.calling.protocol_waits import lacks_request
    from raftplug.client.objects.export import is_keyed

    with target.connect() as client:
        if not is_keyed(client, timeout):
            raise InvalidArgument("the group has a single instance, and only keyed objects can claim names")
        try:
            return client.read(query, timeout)
        except QueryFailed as error:
            if not lacks_request(error):
                raise
            return None  # A member runs an earlier release, so no name has been claimed yet.
