"""`raftplug dev`: runs a Redis server and nodes on loopback, with one group per installed state machine."""

from __future__ import annotations

import contextlib
import os
import signal
import socket
import time
from collections.abc import Iterable
from ipaddress import ip_address
from pathlib import Path
from typing import Any, Final

import click

from raftplug import system, urls
from raftplug.base.ids import check_group
from raftplug.cli import options, output
from raftplug.cli.commands.demo.web import page_urls
from raftplug.cli.processes import LocalNodes
from raftplug.client.client import Client
from raftplug.errors import ClusterError, Corrupt, InvalidArgument, RaftplugError, Unavailable, WrongDirectory
from raftplug.machine.machine_factory import is_import_path
from raftplug.plugins import default
from raftplug.storage.disk import DirectoryStorage
from raftplug.transport.embedded_server import EmbeddedServer
from raftplug.wire.cluster_key import FILE_VARIABLE, VARIABLE, key_for, node_keys

_MAX_NODES: Final = 9
_START_S: Final = 60.0
_SERVICES_S: Final = 10.0
_LOCAL_HOSTS: Final = ("127.0.0.1", "localhost", "0.0.0.0")
# The advice in a node's error message.  `_exited` extends it with this command's option, which a node cannot name.
_WRONG_MACHINE: Final = "correct the group's machine"
_POLL_S: Final = 0.1
_CHECK_S: Final = 5.0
_QUIET_STOP_S: Final = 5.0
_MAX_STOP_S: Final = 3_600.0  # Same limit as in deploy/.  A stopping node gives up by itself if it makes no progress.


@click.command("dev")
@click.argument("directory", metavar="[DIR]", required=False, type=options.NamedPath(file_okay=False, path_type=Path))
@click.option(
    "--machine",
    "machines",
    multiple=True,
    metavar="[GROUP=]MODULE:CLASS",
    help="Also run a class that is not installed as a plugin. The group defaults to the class name in lower case. "
    "Repeatable.",
)
@click.option(
    "--nodes",
    type=click.IntRange(1, _MAX_NODES),
    metavar="N",
    help="Number of nodes. Default: 3, or the number that DIR already contains.",
)
@click.option(
    "--port",
    type=click.IntRange(0, 65535),
    default=7379,
    show_default=True,
    metavar="PORT",
    help="The port of the Redis server; 0 picks a free one.",
)
@click.option(
    "--http-port",
    type=click.IntRange(0, 65536 - _MAX_NODES),
    default=7380,
    show_default=True,
    metavar="PORT",
    help="The HTTP port of n1, if raftplug-http is installed; the other nodes use the next ports. 0 picks free ones.",
)
@click.option(
    "--serve",
    multiple=True,
    metavar="URL",
    help="Additional service to run on n1, such as beanstalkd://127.0.0.1:11300; repeatable.",
)
@click.option(
    "--restart-after",
    type=options.SECONDS,
    default=10,
    show_default=True,
    metavar="S",
    help="Seconds until a node that was killed is restarted.",
)
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object when the cluster is ready.")
def command(
    directory: Path | None,
    machines: tuple[str, ...],
    nodes: int | None,
    port: int,
    http_port: int,
    serve: tuple[str, ...],
    restart_after: float,
    as_json: bool,
) -> None:
    """Run a local cluster for development.

    Starts a Redis server and three nodes on 127.0.0.1, and runs until Ctrl-C. The state machine kv runs in the group
    `default`, and every other installed state machine in a group named after it. If raftplug-http is installed, each
    node serves the status page. Data and logs are kept in DIR; without DIR they are removed on exit.

    There is no authentication: every user of this host can read and change the data.

    \b
    Example:
      raftplug dev ./cluster
      raftplug dev ./cluster --machine bank:Bank
    """
    system.require_posix()
    _adopt_key_file()
    ids = _node_ids(directory, nodes)
    groups, skipped = _groups(_given_groups(machines))
    _require_free([port], "--port")
    pages = _pages(ids, http_port, port)
    processes = LocalNodes("dev", directory)
    with contextlib.ExitStack() as stack:
        server = EmbeddedServer()
        server.port = port
        cluster = _Cluster(server, processes, groups, pages, serve)
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            if number != signal.SIGHUP or signal.getsignal(number) != signal.SIG_IGN:  # Respects nohup.
                signal.signal(number, cluster.interrupt)
        stack.enter_context(server)
        stack.callback(processes.close)
        try:
            summary = cluster.start()
        except RaftplugError:
            _warn(skipped)
            raise
        if directory is not None:
            stack.callback(cluster.stop)
        client = stack.enter_context(Client(server.url, next(iter(groups)), prefix="raftplug"))
        warnings = [*skipped, *cluster.omissions(client), *cluster.new_problems(client)]
        if as_json:
            _warn(warnings)
            output.emit_json(summary)
        else:
            _print(summary, warnings, is_kept=directory is not None)
        cluster.supervise(client, restart_after)


class _Cluster:
    """Starts the nodes and keeps them running.

    Args:
        server: the Redis server that carries the nodes' messages.
        processes: manages the node processes.
        groups: the state machine of each group.
        pages: the HTTP URL of each node, or None.
        services: the URLs of additional services to run on n1.
    """

    def __init__(
        self,
        server: EmbeddedServer,
        processes: LocalNodes,
        groups: dict[str, str],
        pages: dict[str, str | None],
        services: Iterable[str] = (),
    ) -> None:
        self._server = server
        self._processes = processes
        self._groups = groups
        self._pages = pages
        self._services = services
        self._is_interrupted = False
        self._reported: set[tuple[str, str]] = set()
        self._omitted: set[str] = set()

    def interrupt(self, *_: object) -> None:
        """The signal handler.  It only sets a flag, so that a second signal cannot abort the cleanup."""
        self._is_interrupted = True

    def start(self) -> dict[str, Any]:
        """Start all nodes, wait until they are ready, and return what --json prints."""
        for node in self._pages:
            self._start_node(node)
        groups = {name: {"machine": machine, "leader": self._leader(name)} for name, machine in self._groups.items()}
        self._await_services()
        nodes = {node: {"pid": self._processes.started[node].pid, "http": url} for node, url in self._pages.items()}
        return {
            "redis": self._server.url,
            "server": self._server.version,
            "data": str(self._processes.directory),
            "nodes": nodes,
            "groups": groups,
            "services": list(self._services),
        }

    def omissions(self, client: Client) -> list[str]:
        """Return a warning for each group that is on disk, but whose state machine is not loaded.

        The cluster status reports these groups too, but only after a delay.
        """
        if self._omitted:
            with contextlib.suppress(RaftplugError):  # A removed group may still be on disk.
                self._omitted -= {each["name"] for each in client.groups(_CHECK_S) if each["state"] == "removed"}
        return [f"group {group}: {_not_started(group)}" for group in sorted(self._omitted)]

    def new_problems(self, client: Client) -> list[str]:
        """Return the group problems that are new since the last call.  A problem on several nodes is listed once."""
        try:
            groups = client.status(timeout=1.0).get("groups")
        except RaftplugError:
            return []
        if not groups or self._exited():  # `supervise` already reports a node that has exited.
            return []
        found = {}
        for group in groups:
            if group["state"] == "not started" and group["name"] not in self._omitted:
                found[group["name"], ""] = _not_started(group["name"])
            for each in group["problems"]:
                found[group["name"], each["code"]] = f"{each['text']} [{each['code']}] {each['remedy']}"
        known, self._reported = self._reported, set(found)
        return [f"group {key[0]}: {output.with_options(text)}" for key, text in found.items() if key not in known]

    def supervise(self, client: Client, delay_s: float) -> None:
        """Restart each node `delay_s` seconds after it has exited, and print new problems, until a signal arrives."""
        due: dict[str, float] = {}
        check_at = time.monotonic() + _CHECK_S
        while True:
            self._pause()
            if due:
                check_at = time.monotonic() + _CHECK_S
            elif time.monotonic() >= check_at:
                _warn(self.new_problems(client))
                check_at = time.monotonic() + _CHECK_S
            for node, reason in self._exited().items():
                if node not in due:
                    due[node] = time.monotonic() + delay_s
                    click.echo(f"{reason}; restarting it in {delay_s:g} s", err=True)
                elif time.monotonic() >= due[node]:
                    del due[node]
                    self._start_node(node, is_restart=True)
                    click.echo(f"{node} restarted, pid {self._processes.started[node].pid}", err=True)

    def stop(self) -> None:
        """Stop the nodes, and wait for their final snapshots, without which a restart with different code may fail."""
        processes = self._processes.started.values()
        for process in processes:
            process.terminate()
            process.send_signal(signal.SIGCONT)  # The user may have paused it.
        began = time.monotonic()
        has_explained = False
        while any(process.poll() is None for process in processes):
            waited_s = time.monotonic() - began
            if has_explained and (self._is_interrupted or waited_s > _MAX_STOP_S):
                return
            if not has_explained and waited_s > _QUIET_STOP_S:
                has_explained = True
                self._is_interrupted = False
                with contextlib.suppress(OSError):  # After SIGHUP there is no terminal.
                    output.note("The nodes are saving their state. Press Ctrl-C again to kill them.")
            time.sleep(_POLL_S)

    def _start_node(self, node: str, *, is_restart: bool = False) -> None:
        arguments = [f"--group={name}={machine}" for name, machine in self._groups.items()]
        stored = None if is_restart else _stored_groups(self._processes.directory / node)
        if stored is not None:
            self._omitted |= stored.difference(self._groups)
            if not stored.issuperset(self._groups):  # --bootstrap is rejected if no group is new.
                arguments += ["--bootstrap", "--peers", ",".join(self._pages)]
        if url := self._pages[node]:
            arguments += ["--serve", _open_to_this_host(url)]
        if node == "n1":
            arguments += [f"--serve={_open_to_this_host(url)}" for url in self._services]
        self._processes.start(node, arguments, {**os.environ, "RAFTPLUG_REDIS": self._server.url})

    def _leader(self, group: str) -> Any:
        """Wait until a group has a leader and all of its nodes respond, including over HTTP.  Return the leader."""
        deadline, problems = time.monotonic() + _START_S, ""
        with Client(self._server.url, group, prefix="raftplug") as client:
            while time.monotonic() < deadline:
                self._pause()
                if exited := self._exited():
                    raise Unavailable(next(iter(exited.values())))
                with contextlib.suppress(ClusterError):
                    status = client.status(timeout=1.0)
                    rows = [row for row in status["nodes"] if row["id"] in self._pages]
                    is_up = all(row["role"] for row in rows) and all(map(_listens, filter(None, self._pages.values())))
                    if is_up and status["leader"] in self._pages:
                        return status["leader"]
                    problems = "".join(f"; {row['id']}: {text}" for row in rows for text in row["problems"] or ())
        raise Unavailable(f"group {group} was not ready within {_START_S:.0f} s{problems}")

    def _await_services(self) -> None:
        """Wait until the services with a local port accept connections.

        Gives up silently after `_SERVICES_S`: a service need not listen, and the node reports one that has failed.
        """
        deadline = time.monotonic() + _SERVICES_S
        for url in map(urls.parse, self._services):
            if url.port and url.host in _LOCAL_HOSTS:
                while not _listens(f"{url.host}:{url.port}") and time.monotonic() < deadline:
                    self._pause()

    def _exited(self) -> dict[str, str]:
        """The nodes that are not running, each with the reason."""
        reasons = {}
        for node, process in self._processes.started.items():
            code = process.poll()
            if code == -signal.SIGKILL:
                reasons[node] = f"{node} was killed by SIGKILL"
            elif code is not None:
                line = output.clean(self._processes.last_line(node))
                line = line.replace(_WRONG_MACHINE, f"{_WRONG_MACHINE} with --machine GROUP=MACHINE")
                reasons[node] = f"{node} exited with code {code}: {line}"
        return reasons

    def _pause(self) -> None:
        """Sleep for one polling interval, then exit the command if a signal has arrived."""
        time.sleep(_POLL_S)
        if self._is_interrupted:
            raise click.exceptions.Exit(0)


def _node_ids(directory: Path | None, count: int | None) -> list[str]:
    names = [f"n{number}" for number in range(1, _MAX_NODES + 1)]
    stored = sum((directory / f"{name}.log").exists() or (directory / name).exists() for name in names if directory)
    if stored and count not in (None, stored):
        raise InvalidArgument(f"{directory} was created with --nodes {stored}: omit --nodes, or use another directory")
    return names[: stored or count or 3]


def _given_groups(machines: Iterable[str]) -> dict[str, str]:
    """Parse --machine into the state machine of each group.  Raise if one of them cannot be instantiated."""
    from raftplug.testing.kits.factory import Factory

    groups: dict[str, str] = {}
    for given in machines:
        group, _, name = given.rpartition("=")
        with contextlib.closing(Factory(name)) as factory:
            factory()
        group = group or _group_of(name)
        check_group(group)
        if groups.setdefault(group, name) != name:
            raise InvalidArgument(f"{groups[group]} and {name} would share group {group}: write --machine GROUP={name}")
    return groups


def _group_of(machine: str) -> str:
    if is_import_path(machine):
        return machine.partition(":")[2].lower()
    return "default" if machine == "kv" else machine


def _groups(given: dict[str, str]) -> tuple[dict[str, str], list[str]]:
    """Return the state machine of each group, and warnings about plugins and state machines that failed to load.

    The group `default` comes first, so that the status page shows it.
    """
    from raftplug.testing.kits.factory import Factory

    plugins, groups = default(), dict[str, str]()
    machines = {name for plugin in plugins.listing() for name in plugin["machines"]}
    skipped = list(plugins.problems())
    for name in sorted(machines, key=lambda name: (name != "kv", name)):
        try:
            with contextlib.closing(Factory(name)) as factory:
                factory()
        except RaftplugError as error:
            skipped.append(f"skipping state machine {name}: {error}")
        else:
            groups.setdefault(_group_of(name), name)
    groups.update(given)
    if not groups:
        _warn(skipped)
        raise InvalidArgument(
            "no state machine is installed: install one, such as ./plugins/raftplug-kv, or give --machine MODULE:CLASS"
        )
    return groups, skipped


def _warn(texts: Iterable[str]) -> None:
    for text in texts:
        output.note(f"warning: {text}")


def _adopt_key_file() -> None:
    """Give the nodes the cluster key in RAFTPLUG_KEY_FILE, so that programs with the same environment reach them.

    A file that a node cannot use, such as a client key, belongs to a deployment, and is ignored.
    """
    with contextlib.suppress(InvalidArgument):
        if key := key_for(None, None):
            node_keys(key)
            options.export(VARIABLE, ",".join(map(str, key)))
    options.export(FILE_VARIABLE, "")


def _open_to_this_host(url: str) -> str:
    """Return a service URL that needs no tokens on a loopback address, even if the nodes have a cluster key."""
    with contextlib.suppress(InvalidArgument, ValueError):  # The URL is invalid, or has a host name.
        parts = urls.parse(url)
        is_local = parts.host in ("", "localhost") or ip_address(parts.host).is_loopback
        if VARIABLE in os.environ and is_local and "insecure" not in parts.options:
            return f"{url}{'&' if '?' in url else '?'}insecure=yes"
    return url


def _pages(ids: list[str], first_port: int, server_port: int) -> dict[str, str | None]:
    """Return the URL of each node's status page, or None for every node if no HTTP service is installed."""
    if not any("http" in plugin["services"] for plugin in default().listing()):
        return dict.fromkeys(ids)
    if not first_port:
        return {node: url.rstrip("/") for node, url in page_urls(ids).items()}
    ports = range(first_port, first_port + len(ids))
    if server_port in ports:
        raise InvalidArgument(f"--port {server_port} is also the HTTP port of a node: change it, or --http-port")
    _require_free(ports, "--http-port")
    return {node: f"http://127.0.0.1:{port}" for node, port in zip(ids, ports, strict=True)}


def _require_free(ports: Iterable[int], option: str) -> None:
    for port in ports:
        try:
            socket.create_server(("127.0.0.1", port)).close()
        except OSError as error:
            raise click.ClickException(
                f"cannot listen on port {port}: {os.strerror(error.errno or 0)}. Is another `raftplug dev` running? "
                f"Choose a port with {option}, or a free one with {option} 0"
            ) from None


def _listens(url: str) -> bool:
    with socket.socket() as probe:
        probe.settimeout(1.0)
        return probe.connect_ex(("127.0.0.1", int(url.rpartition(":")[2]))) == 0


def _not_started(group: str) -> str:
    return (
        "not started, because its state machine is not loaded; its data is kept. "
        f"To run it, give --machine {group}=MODULE:CLASS at every start, or install its plugin"
    )


def _stored_groups(data_dir: Path) -> set[str] | None:
    """Return the groups stored in a node's data directory, or None if the directory is corrupt."""
    try:
        with contextlib.closing(DirectoryStorage(data_dir, None, begin=False)) as storage:
            return set(storage.groups())
    except WrongDirectory:  # The directory is new.
        return set()
    except Corrupt:  # The node will repair or report the corruption.
        return None


def _print(summary: dict[str, Any], warnings: list[str], *, is_kept: bool) -> None:
    nodes, groups = summary["nodes"], summary["groups"]
    output.echo(f"server  {summary['redis']}  {summary['server']}")
    output.echo(f"data    {summary['data']}{'' if is_kept else ' (removed on exit)'}")
    output.echo(f"logs    {Path(summary['data'], 'n*.log')} (includes print() output)")
    for name, node in nodes.items():
        output.echo(f"node    {name}  pid {node['pid']}  {node['http'] or ''}".rstrip())
    for url in summary["services"]:
        output.echo(f"service {url}  on n1")
    for name, group in groups.items():
        leader = group["leader"]
        output.echo(f"group   {name}  machine {group['machine']}  leader {leader} (pid {nodes[leader]['pid']})")
    output.echo(f"\nPaste into another terminal:\nexport RAFTPLUG_REDIS={summary['redis']}")
    for name in groups:
        output.echo("raftplug status" + ("" if name == "default" else f" --group {name}"))
    output.echo()
    _warn(warnings)
    output.echo("Ready. Press Ctrl-C to stop.")
