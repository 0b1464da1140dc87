"""`raftplug objects keys`: lists the keys of a group's objects."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import TYPE_CHECKING

import click

from raftplug.cli import options, output
from raftplug.cli.terminal import escaped_line
from raftplug.errors import InvalidArgument
from raftplug.inspection.foreign import short

if TYPE_CHECKING:
    from raftplug.client.client import Client


@click.command("keys")
@click.argument("beginning", default="", metavar="[PREFIX]")  # The name `prefix` is taken by --prefix.
@click.option("--after", default="", metavar="KEY", help="Begin after this key.")
@click.option("--limit", type=click.IntRange(1, 1 << 40), metavar="N", help="Print at most N keys. Default: all.")
@options.request_options()
def command(
    target: options.Target, timeout: float, as_json: bool, beginning: str, after: str, limit: int | None
) -> None:
    """List the keys of the objects, or those that begin with PREFIX.

    Prints one key per line, sorted by UTF-8 bytes. The keys are read in pages, so an object that is created or deleted
    in the meantime may or may not be listed. For a consistent list, use `raftplug objects export`.

    When the output is piped, keys that contain a line break or a NUL character are left out: the command prints the
    other keys, and then fails. --json includes all keys.

    \b
    Example:
      raftplug objects keys al --redis redis://localhost:6379 --group wallets
    """
    from raftplug.classes.calls import checked_key
    from raftplug.client.objects.export import is_keyed

    for text in filter(None, (beginning, after)):
        checked_key(text, "a prefix or key")
    with target.connect() as client:
        if not is_keyed(client, timeout):
            raise InvalidArgument("the group has a single instance, which has no key: see `raftplug objects show`")
        print_keys(islice(_keys(client, beginning, after, timeout), limit), as_json)


def print_keys(keys: Iterable[str], as_json: bool) -> None:
    if as_json:
        _print_json(keys)
    else:
        _print_lines(keys)


def _keys(client: Client, prefix: str, after: str, timeout: float) -> Iterator[str]:
    from raftplug.classes.calls import KEYS, MOST_KEYS

    while page := client.read({KEYS: [prefix, after, MOST_KEYS]}, timeout):
        yield from page
        after = page[-1]


def _print_lines(keys: Iterable[str]) -> None:
    """Print one line per key.

    In a pipe, a key that cannot be one line is left out and causes an error, because a script would mistake its pieces,
    or an escaped form, for other keys.
    """
    is_terminal = output.is_terminal()
    left_out = None
    with output.binary_stdout() as stdout:
        for key in keys:
            if is_terminal:
                stdout.write(escaped_line(key).encode() + b"\n")
            elif key.splitlines() == [key] and "\0" not in key:
                stdout.write(key.encode() + b"\n")
            else:
                left_out = key
    if left_out is not None:
        raise click.ClickException(
            f"keys that cannot be printed as one line are left out, such as {short(left_out)}: use --json"
        )


def _print_json(keys: Iterable[str]) -> None:
    """Print {"keys": […]} incrementally, without holding all keys in memory."""
    with output.binary_stdout() as stdout:
        stdout.write(b'{"keys": [')
        separator = b""
        for key in keys:
            stdout.write(separator + json.dumps(key).encode())
            separator = b", "
        stdout.write(b"]}\n")
