"""Shows the demo's progress: a live table if there is a terminal and rich is installed, otherwise periodic lines."""

from __future__ import annotations

import contextlib
import shutil
import sys
import time
from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING, Any, Final, Literal

from raftplug.cli import output, terminal

if TYPE_CHECKING:
    from raftplug.cli.commands.demo.workload import Load

_INTERVAL_S: Final = {True: 0.25, False: 2.0}  # Refresh interval, by whether the live table is used.
_MARGIN: Final = 10  # The width of the timestamp that starts each line.
_COLUMNS: Final = ("node", "role", "term", "commit", "applied", "lag")


class Screen:
    """Shows events and the state of the nodes.  Not thread-safe.

    Args:
        to_stderr: print to stderr instead of stdout, which --json reserves for the result.
    """

    def __init__(self, *, to_stderr: bool) -> None:
        self._to_stderr = to_stderr
        self._is_terminal = (sys.stderr if to_stderr else sys.stdout).isatty()
        self._begun = time.monotonic()
        self._shown_at = self._begun
        self._shown_operations = 0
        self._marks: list[int] = []
        self._numbers = ""
        self._live = _live(to_stderr)

    def say(self, text: str) -> None:
        """Print an event as a permanent line."""
        self._print(f"{time.monotonic() - self._begun:6.1f} s  {text}")

    def show(self, status: Mapping[str, Any], dead: Collection[str], load: Load | None) -> None:
        """Show the current state.  Calls are throttled to a few per second at most.

        Args:
            status: the latest result of `Client.status`, or {} before the first.
            dead: the nodes that have been killed.
            load: the running load, or None before it starts.
        """
        now = time.monotonic()
        if now - self._shown_at < _INTERVAL_S[self._live is not None]:
            return
        operations = load.done() if load is not None else 0
        has_progress = operations > self._shown_operations
        if load is not None and operations:
            p50, p99 = load.recent_ms(self._marks)
            rate = (operations - self._shown_operations) / (now - self._shown_at)
            self._shown_operations = operations
            latency = f"p50 {_ms(p50)}   p99 {_ms(p99)}"
            writes = f"{load.history.acknowledged:,} writes"
            if self._is_terminal and self._live is None:  # The line also holds the time and the leader.
                self._numbers = f"{rate:6,.0f}/s  {latency}  {writes}"
            else:
                self._numbers = f"{rate:7,.0f} operations/s   {latency}   {writes} acknowledged"
        self._shown_at = now
        if self._live is not None:
            self._live.update(_table(status, dead, self._numbers))
        elif self._numbers:
            leader = status.get("leader")
            line = f"{now - self._begun:6.1f} s  {self._numbers}"
            if leader is not None and leader not in dead:
                line += f"   {leader} leads"
            elif not has_progress:  # After a kill the status lags by seconds; progress proves there is a leader.
                line += "   no leader"
            self._print(line)

    def _print(self, line: str) -> None:
        """Print a line that begins with a timestamp.  In a terminal, a long line wraps with a hanging indent."""
        if self._is_terminal:
            width = shutil.get_terminal_size().columns
            parts = terminal.wrapped(line[_MARGIN:], width - _MARGIN)
            line = line[:_MARGIN] + ("\n" + " " * _MARGIN).join(parts)
        if self._live is not None:
            self._live.console.print(line, markup=False, highlight=False, emoji=False, soft_wrap=True)
        else:
            output.echo(line, err=self._to_stderr)

    def close(self) -> None:
        """Restore the terminal.  May be called twice."""
        live, self._live = self._live, None
        if live is not None:
            with contextlib.suppress(Exception):
                live.stop()


def _live(to_stderr: bool) -> Any:
    """Return rich's live display, or None if rich is not installed or the output is not a terminal."""
    stream = sys.stderr if to_stderr else sys.stdout
    if not stream.isatty():
        return None
    try:
        from rich.console import Console
        from rich.live import Live
    except ImportError:
        return None
    console = Console(file=stream)
    if not console.is_terminal or console.is_dumb_terminal:
        return None
    # No refresh thread and no redirection of stdout, so that only `show` draws.
    live = Live(console=console, auto_refresh=False, redirect_stdout=False, redirect_stderr=False, transient=True)
    return _Live(live, console)


class _Live:
    """Wraps rich's live display, so that it starts on the first `update` and is drawn only by `update`."""

    def __init__(self, live: Any, console: Any) -> None:
        self.console = console
        self._live = live

    def update(self, drawn: Any) -> None:
        if not self._live.is_started:
            self._live.start()
        self._live.update(drawn, refresh=True)

    def stop(self) -> None:
        self._live.stop()


def _table(status: Mapping[str, Any], dead: Collection[str], numbers: str) -> Any:
    from rich import box
    from rich.console import Group
    from rich.table import Table
    from rich.text import Text

    table = Table(box=box.SIMPLE_HEAD, pad_edge=False)
    for name in _COLUMNS:
        justify: Literal["left", "right"] = "left" if name in ("node", "role") else "right"
        table.add_column(name, justify=justify, min_width=8, overflow="fold")  # Not every encoding has an ellipsis.
    for row in status.get("nodes", []):
        killed = row["id"] in dead
        role = "killed" if killed else row["role"] or "no answer"
        style = "bold green" if role == "leader" else "red" if killed else "yellow" if row["role"] is None else ""
        numbers_of = ["" if killed or row[name] is None else f"{row[name]:,}" for name in _COLUMNS[2:]]
        table.add_row(Text(str(row["id"])), Text(role), *map(Text, numbers_of), style=style)
    return Group(table, Text(numbers))


def _ms(value: float | None) -> str:
    return "     - ms" if value is None else f"{value:6.1f} ms"
