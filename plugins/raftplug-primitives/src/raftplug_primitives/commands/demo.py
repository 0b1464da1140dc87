"""`raftplug primitives demo`: pauses a lock holder, once with redis-py's Lock and once with raftplug's.

Two processes each add 1 to a balance in an SQLite file, under the same lock.  The first is stopped between its read and
its write for longer than the lock's TTL, as could happen in a long garbage collection or a suspended virtual machine.
"""

from __future__ import annotations

import multiprocessing
import os
import secrets
import signal
import sqlite3
import tempfile
import time
import warnings
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from importlib.util import find_spec
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, Final, NamedTuple

from raftplug import Client
from raftplug.cli import echo
from raftplug.errors import InvalidArgument
from raftplug_primitives.errors import LockLost
from raftplug_primitives.locks import Lock

TTL_S: Final = 2.0
KINDS: Final = {"redis": "redis-py's Lock", "raftplug": "raftplug's Lock"}
_GROUP: Final = "locks"
_TIMEOUT_S: Final = 60.0
_WORK_S: Final = 0.3  # The delay between a worker's read and its write.
_WRITE: Final = "UPDATE account SET balance = :balance, fence = :fence WHERE fence <= :fence"


class Event(NamedTuple):
    """Something that a worker did, or that was done to it.

    Attributes:
        at: seconds since the first worker got the lock.
        worker: "A" or "B".
        what: "holds", "paused", "wrote" or "refused".
        balance: the balance that the worker read or wrote.
        token: the fencing token; 0 if the lock has none.
    """

    at: float
    worker: str
    what: str
    balance: int
    token: int


class Run(NamedTuple):
    """The events of the demo with one kind of lock, and the final balance, which should be 2."""

    kind: str
    events: list[Event]
    balance: int


@contextmanager
def stage(url: str | None) -> Iterator[str]:
    """Run three nodes on the Redis server at `url`, or on an embedded server if `url` is None.  Yields the URL.

    The cluster key is in RAFTPLUG_CLUSTER_KEY, which the workers inherit.
    """
    from raftplug import Node
    from raftplug.transport.embedded_server import EmbeddedServer

    with ExitStack() as ending:
        if url is None:
            server = EmbeddedServer()
            ending.callback(server.stop)
            url = server.start().url
            if server.version.startswith("fakeredis") and find_spec("lupa") is None:
                raise InvalidArgument(
                    "redis-py's Lock needs Lua: install a Redis server, or pip install 'fakeredis[lua]'"
                )
        os.environ.pop("RAFTPLUG_KEY_FILE", None)  # It belongs to a deployment.
        os.environ.setdefault("RAFTPLUG_CLUSTER_KEY", secrets.token_hex(32))
        directory = ending.enter_context(tempfile.TemporaryDirectory(prefix="raftplug-"))
        ids = [f"n{number}" for number in (1, 2, 3)]
        for id in ids:
            options: dict[str, Any] = {"data_dir": Path(directory, id), "machine": "primitives", "bootstrap": True}
            node = Node(id, peers=ids, url=url, group=_GROUP, prefix=f"demo-{os.getpid()}", **options)
            node.start()
            ending.callback(node.stop)
        yield url


def play(kind: str, url: str) -> Iterator[Event | Run]:
    """Run two workers with one kind of lock.  Yields each `Event` as it happens, and finally the `Run`."""
    context = multiprocessing.get_context("spawn")
    events: list[Event] = []
    began = 0.0

    def note(worker: str, what: str, balance: int, token: int) -> Event:
        events.append(Event(time.monotonic() - began, worker, what, balance, token))
        return events[-1]

    def heard(worker: str) -> Event:
        if not lines[worker].poll(_TIMEOUT_S):
            raise TimeoutError(f"worker {worker} did nothing for {_TIMEOUT_S:.0f} s")
        return note(worker, *lines[worker].recv())

    with tempfile.TemporaryDirectory(prefix="raftplug-") as directory, ExitStack() as ending:
        file = str(Path(directory, "accounts"))
        with closing(sqlite3.connect(file)) as database, database:
            database.execute("CREATE TABLE account AS SELECT 0 AS balance, 0 AS fence")
        lines: dict[str, Connection] = {}
        pids: dict[str, int] = {}
        for worker in "AB":
            lines[worker], theirs = context.Pipe()
            process = context.Process(target=_work, args=(kind, url, f"demo-{os.getpid()}", file, theirs), daemon=True)
            process.start()
            ending.callback(process.join)
            ending.callback(process.kill)
            pids[worker] = process.pid or 0
            theirs.close()
        for line in lines.values():
            line.recv()  # Wait until the worker is ready.
        lines["A"].send("begin")
        lines["A"].poll(_TIMEOUT_S)
        began = time.monotonic()
        first = heard("A")
        yield first
        os.kill(pids["A"], signal.SIGSTOP)
        yield note("A", "paused", first.balance, first.token)
        lines["B"].send("begin")
        yield heard("B")
        time.sleep(_WORK_S)
        lines["B"].send("write")
        yield heard("B")
        time.sleep(_WORK_S)
        os.kill(pids["A"], signal.SIGCONT)
        lines["A"].send("write")
        while (event := heard("A")).what != "wrote":
            yield event
            if event.what == "holds":
                time.sleep(_WORK_S)
                lines["A"].send("write")
        yield event
        with closing(sqlite3.connect(file)) as database:
            (balance,) = database.execute("SELECT balance FROM account").fetchone()
        yield Run(kind, events, balance)


def _work(kind: str, url: str, prefix: str, file: str, line: Connection) -> None:
    """Run a worker process: add 1 to the balance under the lock, and retry until the write is accepted.

    The balance is in the SQLite database `file`.  `kind` selects the lock: "redis" or "raftplug".  The worker reports
    each step to the parent process over the pipe `line`, and waits for a go-ahead before starting and each write.
    """
    import redis
    from redis.exceptions import LockError

    warnings.filterwarnings("ignore", "raftplug runs in pure Python")  # The parent process ignores it too.
    with closing(sqlite3.connect(file, isolation_level=None)) as database, ExitStack() as ending:
        if kind == "raftplug":
            client = ending.enter_context(Client(url, _GROUP, prefix=prefix))
            client.read({"op": "counter", "name": ""}, _TIMEOUT_S)
        else:
            server = ending.enter_context(closing(redis.Redis.from_url(url)))
            server.ping()
        line.send("ready")
        line.recv()
        changed = 0
        while not changed:
            held: Any = Lock(client, "balance", TTL_S) if kind == "raftplug" else server.lock(f"{prefix}:lock", TTL_S)
            with suppress(LockLost, LockError), held:
                token = held.token if kind == "raftplug" else 0
                (balance,) = database.execute("SELECT balance FROM account").fetchone()
                line.send(("holds", balance, token))
                line.recv()
                changed = database.execute(_WRITE, {"balance": balance + 1, "fence": token}).rowcount
                line.send(("wrote" if changed else "refused", balance + 1, token))


def told(event: Event) -> str:
    """Format an event as a line of text."""
    token = f" with token {event.token}" if event.token else ""
    text = {
        "holds": f"acquires the lock{token}, and reads balance {event.balance}",
        "paused": "is paused",
        "wrote": f"writes balance {event.balance}{token}",
        "refused": f"resumes, but its write of balance {event.balance}{token} is refused",
    }[event.what]
    return f"{event.at:6.1f} s  {event.worker} {text}"


def _outcome(run: Run) -> str:
    lost = "" if run.balance == 2 else ": one update was lost"
    return f"A and B each added 1, and the final balance is {run.balance}{lost}"


def demo(url: str | None, svg: Path | None, as_json: bool) -> None:
    """Run the demo with each kind of lock, and print what happens."""
    from raftplug.cli import emit

    if svg is not None:
        _check_matplotlib()
    runs = []
    with stage(url) as address:
        for kind, name in KINDS.items():
            echo(f"{name}, with a TTL of {TTL_S:g} s", err=as_json)
            for event in play(kind, address):
                if isinstance(event, Run):
                    runs.append(event)
                    echo(f"          {_outcome(event)}\n", err=as_json)
                else:
                    echo(told(event), err=as_json)
    if svg is not None:
        draw(runs, svg)
    if as_json:
        emit({run.kind: {"balance": run.balance, "events": [e._asdict() for e in run.events]} for run in runs}, True)


def _check_matplotlib() -> None:
    try:
        import matplotlib  # noqa: F401
    except ImportError:
        raise InvalidArgument("--svg needs matplotlib: pip install matplotlib") from None


def draw(runs: list[Run], file: Path) -> None:
    """Write an SVG timeline of each run, showing when each worker believes it holds the lock and when it writes."""
    import matplotlib
    from matplotlib.figure import Figure

    end = max(event.at for run in runs for event in run.events) + 0.5
    with matplotlib.rc_context({"font.size": 9, "svg.fonttype": "path", "svg.hashsalt": "raftplug"}):
        figure = Figure((8.8, 1.5 * len(runs) + 0.4), dpi=100, layout="constrained")
        for number, run in enumerate(runs):
            axes = figure.add_subplot(len(runs), 1, number + 1)
            _draw_run(axes, run)
            axes.set(xlim=(-0.1, end), ylim=(-0.6, 1.75), yticks=(1, 0), yticklabels=("A", "B"))
            axes.set_title(f"{KINDS[run.kind]}: {_outcome(run)}", loc="left", fontweight="bold", fontsize=9.5)
            axes.spines[["top", "right", "left"]].set_visible(False)
            axes.tick_params(left=False)
        axes.set_xlabel("seconds")
        figure.savefig(file, format="svg", metadata={"Date": None})


def _draw_run(axes: Any, run: Run) -> None:
    since: dict[str, float] = {}
    paused: dict[str, float] = {}
    for event in run.events:
        y = 1 if event.worker == "A" else 0
        if event.what == "holds":
            since[event.worker] = event.at
        elif event.what == "paused":
            paused[event.worker] = event.at
        else:
            begin = since.pop(event.worker)
            stop = paused.pop(event.worker, event.at)
            axes.broken_barh([(begin, max(0.03, stop - begin))], (y - 0.2, 0.4), color="#1f5f99")
            if stop < event.at:
                style = {"facecolor": "#eeeeee", "edgecolor": "#999999", "hatch": "///", "linewidth": 0.5}
                axes.broken_barh([(stop, event.at - stop)], (y - 0.2, 0.4), **style)
                axes.text((stop + event.at) / 2, y, "paused", ha="center", va="center", backgroundcolor="white")
            is_written = event.what == "wrote"
            colour = "#588157" if is_written else "#c8553d"
            axes.plot(event.at, y, marker="o" if is_written else "X", color=colour, markersize=8)
            token = f" with token {event.token}" if event.token else ""
            text = f"writes {event.balance}{token}" if is_written else f"the write{token} is refused"
            axes.annotate(text, (event.at, y + 0.3), color=colour, ha="left" if is_written else "right")
