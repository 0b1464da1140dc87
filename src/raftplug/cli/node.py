"""`raftplug node`: one node in the foreground, until a signal stops it or an error ends it."""

from __future__ import annotations

import contextlib
import logging
import os
import platform
import queue
import signal
import sys
import time
import warnings
from collections.abc import Iterator
from dataclasses import asdict, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from raftplug import threads
from raftplug.cli import memory, options, output
from raftplug.errors import InvalidArgument, RaftplugError, Removed, StorageFailed, TransportError
from raftplug.foreign import described, text_of
from raftplug.ids import Id, check_group
from raftplug.version import VERSION

if TYPE_CHECKING:
    from raftplug.node.events import Event
    from raftplug.node.node import Node

_logger = logging.getLogger("raftplug")
_MOST_LOGGED = 100  # A node with more groups logs no events of single groups.
_SIGNAL_S: Final = 0.25
_BACKOFF_S: Final = (0.2, 5.0)  # Between two attempts to reach the Redis at the start.
_END: Final = {"is_end": True}  # Marks the log record with the reason for the end of the process.


@click.command("node")
@click.option("--id", "id", type=options.NODE_ID, required=True, metavar="ID", help="ID of this node, such as n1.")
@click.option(
    "--peers",
    type=options.NODE_IDS,
    default=(),
    metavar="IDS",
    help="Initial members, including this node, such as n1,n2,n3. Used only with --bootstrap; afterwards the "
    "membership comes from the log.",
)
@options.redis
@click.option(
    "--group",
    "groups",
    multiple=True,
    default=("default",),
    show_default=True,
    metavar="NAME[=MACHINE]",
    help="Group to host, optionally with its state machine. Repeatable.",
)
@click.option(
    "--machine",
    metavar="NAME",
    help="State machine for each --group that names none. `raftplug plugins` lists them.",
)
@click.option(
    "--machine-option",
    multiple=True,
    metavar="[GROUP:]NAME=VALUE",
    help="Option for a group's state machine. The group defaults to the first --group. Repeatable.",
)
@click.option(
    "--data-dir",
    required=True,
    metavar="DIR",
    type=options.NamedPath(file_okay=False, path_type=Path),
    help="Directory for this node's durable state. Only one process can use it at a time.",
)
@click.option(
    "--bootstrap",
    is_flag=True,
    help="Bootstrap a new cluster in a new data directory; use the same --peers and --group on every node. In an "
    "existing directory, bootstrap only the groups that it does not contain yet.",
)
@click.option(
    "--join", is_flag=True, help="Join an existing cluster with a new data directory. Then run `raftplug members add`."
)
@click.option(
    "--no-repair",
    is_flag=True,
    help="Refuse to start with a corrupt log instead of repairing it from the leader.",
)
@click.option(
    "--serve",
    multiple=True,
    metavar="URL",
    help="Run a plugin's service in this node, such as 'http://127.0.0.1:2379?group=accounts'. The group defaults to"
    " the first --group. Repeatable; `raftplug plugins` lists the services.",
)
@options.prefix
@options.key
@click.option(
    "--config",
    metavar="FILE",
    type=click.Path(dir_okay=False, path_type=Path),
    help='TOML file with settings in a [raftplug] table, such as election_timeout_ms = "1s". Environment variables '
    "such as RAFTPLUG_ELECTION_TIMEOUT_MS take precedence.",
)
@click.option(
    "--core",
    type=click.Choice(["auto", "cython", "python"]),
    help="Implementation of the Raft core. Environment: RAFTPLUG_CORE.",
)
@click.option("-v", "--verbose", is_flag=True, help="Also log versions, settings and rejected frames.")
@click.option(
    "--log-format",
    type=click.Choice(["text", "json"]),
    default="text",
    show_default=True,
    help="Log format. json writes one object per line, with time, level, node, logger and message.",
)
def command(
    id: Id,
    peers: tuple[Id, ...],
    url: str,
    groups: tuple[str, ...],
    machine: str | None,
    machine_option: tuple[str, ...],
    data_dir: Path,
    bootstrap: bool,
    join: bool,
    no_repair: bool,
    serve: tuple[str, ...],
    prefix: str,
    key: options.KeyOption,
    config: Path | None,
    core: str | None,
    verbose: bool,
    log_format: str,
) -> None:
    """Run a node in the foreground.

    SIGTERM or SIGINT shuts the node down cleanly; a leader first transfers leadership. All acknowledged writes are in
    the data directory: restart the node without --bootstrap. If Redis is unreachable, the node keeps retrying.

    The log goes to stderr, one line per event: time (UTC), level, node ID and message.

    \b
    Exit codes: 0 stopped by a signal, or removed from its groups; 1 startup or runtime failure; 2 usage error.

    \b
    Example of a first start (repeat for n2 and n3):
      raftplug node --id n1 --peers n1,n2,n3 --redis redis://localhost:6379 \\
          --group accounts --machine kv --data-dir n1 --bootstrap

    \b
    Two groups on the same nodes, each with its own log and leader:
      raftplug node --id n1 --peers n1,n2,n3 --redis redis://localhost:6379 \\
          --group accounts=kv --group names=kv --data-dir n1 --bootstrap
    """
    machines = _machines(groups, machine)
    # Signal handlers may call the put of a SimpleQueue at any time.
    wishes: queue.SimpleQueue[None] = queue.SimpleQueue()
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda *_: wishes.put(None))
    _log_to_stderr(id, verbose, log_format == "json")
    with _logged_end() if log_format == "json" else contextlib.nullcontext():
        _run_node(
            id, wishes, machines, core=core, config=config, peers=peers, url=url, data_dir=data_dir,
            bootstrap=bootstrap, join=join, no_repair=no_repair, serve=serve, prefix=prefix, key=key,
            machine_options=options.machine_options(machine_option, next(iter(machines))),
        )  # fmt: skip


def _run_node(
    id: Id,
    wishes: queue.SimpleQueue[None],
    machines: dict[str, str],
    *,
    core: str | None,
    config: Path | None,
    no_repair: bool,
    **more: Any,
) -> None:
    """Run the node until `wishes` has an item, or the node ends; `more` are the arguments of `Node`."""
    if core is not None:
        os.environ["RAFTPLUG_CORE"] = core  # The import below chooses the core.
    from raftplug import core as chosen
    from raftplug.node.node import Node
    from raftplug.plugins import default
    from raftplug.settings import Settings

    settings = Settings.load(config)
    if no_repair:
        settings = replace(settings, repair_log=0)
    _logger.debug("raftplug %s, Python %s, %s core: %s", VERSION, platform.python_version(), chosen.name, chosen.why)
    _logger.debug("settings: %s", ", ".join(f"{name} {value}" for name, value in asdict(settings).items()))
    plugins = default()
    for problem in plugins.problems():
        _logger.warning("%s", problem)
    memory.tune()
    node = Node(id, groups=machines, settings=settings, plugins=plugins, **more)
    with node.subscribe(*_EventLog.KINDS, callback=_EventLog(len(machines))):
        if not _start(node, wishes):
            _logger.info("stopped")
            return
        leader = node.leader
        following = "no leader yet" if leader is None else "leading" if leader == id else f"following {leader}"
        carried = f"group {node.group}" if len(machines) == 1 else f"{len(machines)} groups"
        _logger.info("node of %s, %s core, %s", carried, chosen.name, following)
        threads.start("raftplug-ended", _watch, node, wishes)
        # With a limit, since the handler of a signal that arrives just before the wait runs only after it.
        wished = False
        while not wished:
            memory.collect_young()
            with contextlib.suppress(queue.Empty):
                wishes.get(timeout=_SIGNAL_S)
                wished = True
        signal.signal(signal.SIGINT, signal.SIG_DFL)  # A second Ctrl-C ends the process at once.
        node.stop()
        if isinstance(node.failure, Removed):
            _logger.info("stopped: %s", node.failure)  # An operator removed it, so this is no error.
            return
        if node.failure is not None:
            raise _as_error(node.failure)
        _logger.info("stopped")


def _start(node: Node, wishes: queue.SimpleQueue[None]) -> bool:
    """Start the node as soon as its Redis is usable; returns False if a signal came before."""
    pause, logged = _BACKOFF_S[0], ""
    while True:
        try:
            node.start()
        except TransportError as error:
            if not error.may_pass:
                raise
            if str(error) != logged:
                logged = str(error)
                _logger.warning("waits for its Redis: %s", logged)
        else:
            return True
        try:
            wishes.get(timeout=pause)
        except queue.Empty:
            pause = min(2 * pause, _BACKOFF_S[1])
        else:
            return False


def _machines(groups: tuple[str, ...], machine: str | None) -> dict[str, str]:
    """The state machine of each group."""
    machines: dict[str, str] = {}
    for given in groups:
        name, equals, own = given.partition("=")
        check_group(name)
        if name in machines:
            raise InvalidArgument(f"--group {name} is given twice")
        chosen = own if equals else machine
        if not chosen:
            raise InvalidArgument(f"group {name} has no state machine: write --group {name}=kv, or --machine kv")
        machines[name] = chosen
    return machines


def _watch(node: Node, wishes: queue.SimpleQueue[None]) -> None:
    node.join()
    wishes.put(None)


def _as_error(failure: BaseException) -> RaftplugError:
    """The reason for the node's stop, in one line."""
    text = f"the node stopped: {described(failure)}"
    return InvalidArgument(text) if isinstance(failure, InvalidArgument) else StorageFailed(text)


@contextlib.contextmanager
def _logged_end() -> Iterator[None]:
    """Log the error that ends the process, where other commands print it."""
    try:
        yield
    except RaftplugError as error:
        _logger.critical("%s", error, extra=_END)
        raise click.exceptions.Exit(2 if isinstance(error, InvalidArgument) else 1) from None


def _log_to_stderr(id: Id, verbose: bool, as_json: bool) -> None:
    """Log to stderr, one line per record.  Critical records are left out, since the command prints the error itself."""
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter((_JsonLine if as_json else _OneLine)(id))
    handler.addFilter(lambda record: record.levelno < logging.CRITICAL or hasattr(record, "is_end"))
    logging.getLogger().addHandler(handler)  # Plugins have their own loggers.
    _logger.setLevel(logging.DEBUG if verbose else logging.INFO)
    warnings.showwarning = lambda message, *_, **__: _logger.warning("%s", text_of(message))


class _OneLine(logging.Formatter):
    """Time, level, node and message, such as `2026-01-31T12:00:00.123Z INFO n1: leads in term 2`."""

    def __init__(self, id: Id) -> None:
        super().__init__()
        self._id = id

    def formatTime(self, record: logging.LogRecord, datefmt: str | None = None) -> str:
        """ISO 8601, UTC, milliseconds."""
        return f"{time.strftime('%Y-%m-%dT%H:%M:%S', time.gmtime(record.created))}.{int(record.msecs):03}Z"

    def format(self, record: logging.LogRecord) -> str:
        return f"{self.formatTime(record)} {record.levelname} {self._id}: {output.clean(self._text(record))}"

    def _text(self, record: logging.LogRecord) -> str:
        text = output.with_options(record.getMessage().removeprefix(f"{self._id}: "))
        if not record.exc_info:
            return text
        # Exceptions of foreign code have a safe text here: see `foreign.log_raised`.
        return f"{text}: {record.exc_text or self.formatException(record.exc_info)}"


class _JsonLine(_OneLine):
    """The same fields as a JSON object."""

    def format(self, record: logging.LogRecord) -> str:
        line = {"time": self.formatTime(record), "level": record.levelname, "node": self._id}
        return output.as_json({**line, "logger": record.name, "message": output.clean(self._text(record))})


class _EventLog:
    """Logs each event of a node in a line, with its group if there are several.

    The node itself logs slow and diverged state machines.

    Args:
        groups: how many the node carries.
    """

    KINDS = ("leader_changed", "configuration_changed", "snapshot", "peer")

    def __init__(self, groups: int) -> None:
        self._groups = groups

    def __call__(self, event: Event) -> None:
        details, where = event.details, ""
        if event.group is not None and self._groups > 1:
            where = f"group {event.group}: "
            if self._groups > _MOST_LOGGED:
                return
        if event.kind == "leader_changed":
            leader = details["leader"]
            what = "no leader" if leader is None else "leads" if leader == event.node else f"follows {leader}"
            text = f"{what} in term {details['term']}"
        elif event.kind == "configuration_changed":
            names = ("voters", "outgoing voters", "learners", "voters to be", "witnesses")
            lists = zip(names, details["configuration"], strict=True)
            text = "; ".join(f"{name} {', '.join(map(str, ids))}" for name, ids in lists if ids) or "no members yet"
        elif event.kind == "snapshot":
            text = f"snapshot {details['kind']} at {details['index']}"
        elif event.kind == "peer":
            text = f"{details['peer']} is {'heard again' if details['reachable'] else 'silent'}"
        else:
            text = f"{details['count']} events were lost"
        _logger.info("%s%s", where, text)
