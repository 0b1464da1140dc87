"""`raftplug sessions`: removes named sessions, which a group otherwise keeps forever."""

from __future__ import annotations

import click

from raftplug import reading
from raftplug.cli import options, output


def _seconds(idle: str) -> float:
    """Parse --idle.  It needs a unit, since "30" would mean seconds, and remove nearly every session."""
    if not idle.strip()[-1:].isalpha():
        raise click.UsageError("--idle needs a duration with a unit, such as 12h or 30d")
    if idle.strip()[-1] in "mM":
        raise click.UsageError(f"--idle {idle} means minutes, not months: write days, as in 30d, or minutes as in 5min")
    return reading.duration(idle)


@click.group("sessions")
def command() -> None:
    """Remove named sessions that are no longer needed.

    A named session remembers which of its writes were executed, so that a retry is never executed again. A group keeps
    each name until it is removed, and refuses new names beyond its limit.

    \b
    Example:
      raftplug sessions remove --redis redis://localhost:6379 --group accounts load-1
    """


@command.command("remove", short_help="Remove sessions by name, or by their idle time.")
@options.target
@options.timeout(30.0)
@options.as_json
@click.option("--idle", metavar="DURATION", help="Remove every named session that was unused this long, such as 30d.")
@click.argument("names", nargs=-1, metavar="[NAME]...")
def remove(names: tuple[str, ...], idle: str | None, target: options.Target, timeout: float, as_json: bool) -> None:
    """Remove sessions by name, or by their idle time, and print how many were found.

    Remove only sessions whose writes will never be retried. A later client with a removed name starts an empty session,
    which executes every sequence number again. With --json the report has the key removed.

    \b
    Examples:
      raftplug sessions remove --redis redis://localhost:6379 --group accounts load-1 load-2
      raftplug sessions remove --redis redis://localhost:6379 --group accounts --idle 30d
    """
    if bool(names) == (idle is not None):
        raise click.UsageError("give either the names of sessions, or --idle")
    idle_s = None if idle is None else _seconds(idle)
    with target.connect() as client:
        if idle_s is None:
            removed = sum(client.remove_session(name, timeout) for name in names)
        else:
            removed = client.remove_idle_sessions(idle_s, timeout)
    if as_json:
        output.emit_json({"removed": removed})
    else:
        output.say(f"removed {removed} {'session' if removed == 1 else 'sessions'} from group {target.group}")
