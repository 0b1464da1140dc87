"""`raftplug objects find`: lists the keys of the objects whose indexed value matches."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from itertools import islice
from typing import TYPE_CHECKING, Any

import click
from click.core import ParameterSource

from raftplug.cli import options, output
from raftplug.cli.commands.objects.keys import print_keys
from raftplug.errors import ClusterError, InvalidArgument

if TYPE_CHECKING:
    from raftplug.client.client import Client


@click.command("find")
@click.argument("index")
@click.argument("equals", required=False, metavar="[VALUE]")
@click.option("--at-least", metavar="VALUE", help="Find this value and higher ones.")
@click.option("--above", metavar="VALUE", help="Find higher values.")
@click.option("--at-most", metavar="VALUE", help="Find this value and lower ones.")
@click.option("--below", metavar="VALUE", help="Find lower values.")
@click.option("--starts-with", metavar="TEXT", help="Find the strings that begin with this text.")
@click.option("--descending", is_flag=True, help="Begin with the highest value.")
@click.option("--limit", type=click.IntRange(1, 1 << 40), metavar="N", help="Print at most N keys. Default: all.")
@click.option("--count", is_flag=True, help="Print only the number of matching objects.")
@click.option("--skip-failed", is_flag=True, help="Leave out objects that cannot be indexed, instead of failing.")
@options.request_options()
def command(
    target: options.Target, timeout: float, as_json: bool, limit: int | None, starts_with: str | None, **given: Any
) -> None:
    """List the keys of the objects that have a value in an index.

    INDEX is a name that the class passes to `raftplug.indexed`. An object's value must equal VALUE, or be within the
    bounds.

    The keys are sorted by value and then by key, and are printed as by `raftplug objects keys`. They are read in pages,
    so an object that changes in the meantime may be missed or repeated.

    A value is read as the type that the index holds: a string, a number, true or false, a UUID, a date or a time in
    ISO 8601 format, a duration in seconds, or bytes in hexadecimal. For an Enum, give a member's value or name.
    To match the beginning of a string, use --starts-with; --prefix selects the cluster.

    \b
    Examples:
      raftplug objects find email alice@example.org --group accounts
      raftplug objects find balance --below 100 --group accounts
    """
    from raftplug.client.objects.export import is_keyed

    search = {name: value for name, value in (given | {"prefix": starts_with}).items() if value is not None}
    with target.connect() as client:
        try:
            has_keys = is_keyed(client, timeout)
        except ClusterError as error:
            if click.get_current_context().get_parameter_source("prefix") is ParameterSource.COMMANDLINE:
                error.add_note("to match the beginning of a string, use --starts-with instead of --prefix")
            raise
        if not has_keys:
            raise InvalidArgument("the group has a single instance, and only keyed objects have indexes")
        ask = _asker(client, timeout, search | {"as_text": True})
        if not search["count"]:
            print_keys(islice(_keys(ask, ask()), limit), as_json)
        elif as_json:
            output.emit_json({"count": ask()})
        else:
            output.say(str(ask()))


def _asker(client: Client, timeout: float, search: dict[str, Any]) -> Callable[..., Any]:
    """Return a function that sends the search, with an optional `after`, and waits while the index is being built."""
    from raftplug.classes.calling.searches import searching
    from raftplug.facade import Steps, sync

    def query(request: Any, seconds: float) -> Steps[Any]:
        return (yield client.wait_async(request, seconds))

    def ask(after: str | None = None) -> Steps[Any]:
        end = time.monotonic() + timeout
        return searching(search | {"after": after}, query, query, lambda: max(0, end - time.monotonic()))

    return sync(ask)


def _keys(ask: Callable[..., Any], first_page: list[Any]) -> Iterator[str]:
    """Yield the keys of all pages.  The first is already here, so that a refused search prints nothing."""
    keys, after = first_page
    yield from keys
    while after is not None:
        keys, after = ask(after)
        yield from keys
