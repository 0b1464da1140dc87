"""The confirmation prompt that a command shows before it changes user data."""

from __future__ import annotations

import sys

import click

yes = click.option("--yes", is_flag=True, help="Do not ask for confirmation. Required outside a terminal.")


def confirm(question: str, is_confirmed: bool) -> None:
    """Ask for confirmation unless `is_confirmed` (--yes).  Raise if the user declines or cannot be asked."""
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
    """Return whether the user can be prompted, that is, whether stdin is a terminal."""
    return sys.stdin is not None and sys.stdin.isatty()
