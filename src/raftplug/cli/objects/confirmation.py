"""The question that a command asks before it changes users' data."""

from __future__ import annotations

import sys

import click

yes = click.option("--yes", is_flag=True, help="Do not ask for confirmation. Required outside a terminal.")


def confirm(question: str, is_confirmed: bool) -> None:
    """Return only if the user has passed --yes, or answers the question with yes."""
    if is_confirmed:
        return
    if not can_ask():
        raise click.UsageError("nothing was changed: pass --yes to confirm")
    try:
        agrees = click.confirm(question, err=True)
    except click.Abort:
        raise KeyboardInterrupt from None
    if not agrees:
        raise click.ClickException("nothing was changed")


def can_ask() -> bool:
    """Return whether a user is there to answer."""
    return sys.stdin is not None and sys.stdin.isatty()
