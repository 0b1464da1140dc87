"""The argument of `propose` and `read`, which a shell makes easy to get wrong.  Errors show an example."""

from __future__ import annotations

from typing import Any, Final

import click

from raftplug.cli import options
from raftplug.errors import InvalidArgument

_EXAMPLE: Final = """give one argument in JSON, such as '["deposit", "alice", 7]'"""


class RequestCommand(click.Command):
    """A command whose only argument is a request in JSON."""

    allow_extra_args = True  # So that `parse_args` can explain them.

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Refuse a request that is written as several words."""
        extra = super().parse_args(ctx, args)
        if extra and not ctx.resilient_parsing:
            ctx.fail(f"Got unexpected extra arguments ({' '.join(extra)}): {_EXAMPLE}")
        return extra


def parse_request(text: str, what: str) -> Any:
    """Parse a request as `options.parse_json` does."""
    try:
        return options.parse_json(text, what)
    except InvalidArgument as error:
        raise InvalidArgument(f"{error}; {_EXAMPLE}") from None
