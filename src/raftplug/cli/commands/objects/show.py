"""`raftplug objects show`: prints one object as JSON."""

from __future__ import annotations

import click

from raftplug.cli import options, output
from raftplug.errors import InvalidArgument
from raftplug.inspection.foreign import short

show_secrets = click.option("--show-secrets", is_flag=True, help="Print secrets instead of **********.")


@click.command("show")
@click.argument("name", required=False, metavar="[KEY]")  # The name `key` is taken by --key-file.
@show_secrets
@options.request_options(30.0)
def command(target: options.Target, timeout: float, as_json: bool, name: str | None, show_secrets: bool) -> None:
    """Print an object's state, revision and timers as JSON.

    Leave out KEY for a single instance. The result reflects every write acknowledged before the command started. The
    JSON is indented, or printed on one line with --json.

    \b
    Example:
      raftplug objects show alice --redis redis://localhost:6379 --group wallets
    """
    from raftplug.client.objects.export import show_object

    with target.connect() as client:
        shown = show_object(client, name, secrets=show_secrets, timeout=timeout)
    if shown is None:
        raise InvalidArgument(f"group {target.group} has no object {short(name)}: see `raftplug objects keys`")
    if as_json:
        output.emit_json(shown)
    else:
        output.echo(output.readable_json(shown, indent=2))
