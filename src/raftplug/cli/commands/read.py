"""`raftplug read`: sends a query to a group's state machine."""

from __future__ import annotations

import click

from raftplug.base.constants import Consistency
from raftplug.cli import options
from raftplug.cli.group_choice import need_of_request
from raftplug.cli.requests import RequestCommand, parse_request
from raftplug.cli.typed_calls import TypedCalls


@click.command("read", cls=RequestCommand)
@options.request_options()
@click.option(
    "--consistency",
    type=click.Choice(["linearizable", "lease", "stale"]),
    default="linearizable",
    show_default=True,
    help="linearizable: sees every write acknowledged before the read. lease: the leader answers without contacting "
    "a quorum (requires RAFTPLUG_LEASE_MS on every node and bounded clock drift). stale: any node answers from "
    "its local state, however old.",
)
@click.argument("query")
def command(target: options.Target, timeout: float, consistency: Consistency, as_json: bool, query: str) -> None:
    """Query a state machine and print the result.

    QUERY is JSON in the format that the group's state machine defines. The result is printed as JSON, with bytes as
    {"base64": "…"}; --json wraps it in {"result": …}.

    For a Replicated class, write arguments as for `raftplug objects set`. In a terminal, the result is formatted as by
    `raftplug objects show`.

    \b
    Example:
      raftplug read --redis redis://localhost:6379 --group accounts '["balance","alice"]'
    """
    request = parse_request(query, "the query")
    with options.fitting(target, need_of_request(request)).connect() as client:
        calls = TypedCalls(client, timeout, consistency, is_write=False)
        value = client.read(calls.convert(query, request), timeout=timeout, consistency=consistency)
    calls.print_result(value, as_json)
