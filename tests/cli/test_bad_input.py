"""Commands reject bad input with exit code 1 or 2, no traceback and no partial changes.

They print one line on stderr, which names the mistake and the remedy.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from threading import Thread
from typing import Any

import pytest
import redis

from raftplug.base.ids import names_digest
from raftplug.transport.embedded_server import EmbeddedServer
from support.ports import REFUSED, REFUSED_URL
from support.processes import Cluster, Running, raftplug, refused, succeeded
from support.processes import cluster as cluster
from support.processes import server as server

pytestmark = [pytest.mark.process, pytest.mark.slow]

CLIENTS = [
    ("propose", '{"op":"delete","key":"k"}', "--timeout", "2"),
    ("read", '{"op":"get","key":"k"}', "--timeout", "2"),
    ("status", "--timeout", "2"),
]


def node(directory: Path, url: str, *more: str, id: str = "n1", peers: str = "n1", group: str = "g") -> Any:
    """Run a node that is expected to refuse to start.  It gets --bootstrap unless `more` has the marker "--used"."""
    bootstrap = () if "--used" in more else ("--bootstrap",)
    more = tuple(word for word in more if word != "--used")
    machine = () if "--machine" in more else ("--machine", "kv")
    given = {"--id": id, "--peers": peers, "--redis": url, "--group": group, "--data-dir": str(directory)}
    options = [f"{name}={value}" for name, value in given.items() if name == "--group" or name not in more]
    return raftplug("node", *options, *machine, *bootstrap, *more)


def files(directory: Path) -> dict[str, bytes]:
    """The content of each file in a node's directory, by name."""
    return {path.name: path.read_bytes() for path in directory.iterdir()}


@pytest.fixture
def used(cluster: Cluster) -> Path:
    """The data directory of the stopped node n1 of group "g"."""
    options = (
        "--id",
        "n1",
        "--peers",
        "n1",
        "--bootstrap",
        "--machine",
        "kv",
        "--data-dir",
        str(cluster.directory / "n1"),
    )
    running = cluster.begin("node", *options)
    running.wait_for_line("leads")
    assert running.end(15) == 0
    return cluster.directory / "n1"


@pytest.fixture
def http_server() -> Iterator[str]:
    """A redis:// URL at which an HTTP server listens."""

    class Handler(BaseHTTPRequestHandler):
        def log_message(self, *_: Any) -> None:
            pass

    with HTTPServer(("127.0.0.1", 0), Handler) as http:
        thread = Thread(target=http.serve_forever, kwargs={"poll_interval": 0.01})
        thread.start()
        try:
            yield f"redis://127.0.0.1:{http.server_port}"
        finally:
            http.shutdown()
            thread.join()


# -- node options ----------------------------------------------------------------------------------------------------


def test_node_rejects_an_unknown_machine_and_lists_the_installed_machines(
    server: EmbeddedServer, tmp_path: Path
) -> None:
    refused(node(tmp_path / "n1", server.url, "--machine", "kvs"), 2, "'kvs'", "did you mean 'kv'?", "installed: ")
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("peers", ["n2,n3", "n1,n1", "n1,,n2", "n1,n/2", ""])
def test_node_rejects_an_invalid_peer_list(server: EmbeddedServer, tmp_path: Path, peers: str) -> None:
    line = refused(node(tmp_path / "n1", server.url, peers=peers), 2)
    if peers == "n2,n3":
        assert "'n1' itself is missing" in line
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(
    ("option", "value"), [("--id", "~n"), ("--group", "a b"), ("--prefix", "a{b"), ("--core", "c")]
)
def test_node_rejects_an_invalid_id_group_prefix_or_core(
    server: EmbeddedServer, tmp_path: Path, option: str, value: str
) -> None:
    refused(node(tmp_path / "n1", server.url, option, value), 2, value)
    assert list(tmp_path.iterdir()) == []


def test_node_refuses_to_create_a_data_directory_without_bootstrap(server: EmbeddedServer, tmp_path: Path) -> None:
    refused(node(tmp_path / "n1", server.url, "--used"), 1, "n1", "--bootstrap")
    assert list(tmp_path.iterdir()) == []


def test_node_rejects_a_data_directory_that_is_a_file(server: EmbeddedServer, tmp_path: Path) -> None:
    (tmp_path / "n1").write_text("mine")
    refused(node(tmp_path / "n1", server.url), 2, "n1")
    assert (tmp_path / "n1").read_text() == "mine"


@pytest.mark.parametrize("missing", ["--id", "--redis", "--machine", "--data-dir"])
def test_node_names_a_missing_required_option(missing: str, tmp_path: Path) -> None:
    given = {"--id": "n1", "--redis": REFUSED_URL, "--machine": "kv", "--data-dir": str(tmp_path / "n1")}
    del given[missing]
    refused(raftplug("node", *[word for pair in given.items() for word in pair]), 2, missing)
    assert list(tmp_path.iterdir()) == []


# -- the data directory ----------------------------------------------------------------------------------------------


def test_node_rejects_another_nodes_data_directory_without_changing_it(server: EmbeddedServer, used: Path) -> None:
    before = files(used)
    refused(node(used, server.url, "--used", id="n2"), 1, "'n1'", "'n2'")
    assert files(used) == before


def test_bootstrap_rejects_a_data_directory_of_other_groups_without_changing_it(
    server: EmbeddedServer, used: Path
) -> None:
    before = files(used)
    refused(node(used, server.url, group="h"), 1, "none of the given groups")
    assert files(used) == before


def test_node_rejects_a_group_that_its_data_directory_does_not_contain(server: EmbeddedServer, used: Path) -> None:
    refused(node(used, server.url, "--used", group="h"), 2, "'h'", "its groups are: g")


@pytest.mark.parametrize("damage", ["header", "cut", "empty", "garbage"])
def test_node_names_a_corrupt_data_file_without_changing_it(server: EmbeddedServer, used: Path, damage: str) -> None:
    path = min(used.glob("*.a"))
    data = bytearray(path.read_bytes())
    if damage == "header":
        data[:16] = bytes(16)
    elif damage == "cut":
        del data[len(data) // 2 :]
    elif damage == "empty":
        data.clear()
    else:
        data[:] = b"\x5a" * len(data)
    path.write_bytes(data)
    refused(node(used, server.url, "--used"), 1, str(path), "replace this node")
    assert path.read_bytes() == data


# -- Redis -----------------------------------------------------------------------------------------------------------


def test_node_waits_for_an_unreachable_redis_without_creating_its_data_directory(tmp_path: Path) -> None:
    options = ("--id", "n1", "--peers", "n1", "--bootstrap", "--machine", "kv", "--data-dir", str(tmp_path / "n1"))
    waiting = Running(tmp_path / "log", "node", *options, "--redis", REFUSED_URL)
    try:
        waiting.wait_for_line(f"^n1: waiting for Redis: redis {REFUSED}: ")
    finally:
        assert waiting.end(15) == 0
    assert [path.name for path in tmp_path.iterdir()] == ["log"]


def test_node_refuses_to_start_if_the_server_is_not_redis(http_server: str, tmp_path: Path) -> None:
    refused(node(tmp_path / "n1", http_server), 1, "Redis", http_server.removeprefix("redis://"))
    assert list(tmp_path.iterdir()) == []


def test_node_refuses_to_start_with_a_wrong_or_missing_redis_password(tmp_path: Path) -> None:
    with EmbeddedServer(arguments=("--requirepass", "right")) as server:
        line = refused(node(tmp_path / "n1", f"redis://:wrong@127.0.0.1:{server.port}"), 1, "password")
        assert "wrong@" not in line
        refused(node(tmp_path / "n1", server.url), 1, "password")
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("where", ["inbox", "directory"])
@pytest.mark.usefixtures("no_fakeredis")
def test_node_names_a_redis_key_of_the_wrong_type_without_changing_it(
    server: EmbeddedServer, tmp_path: Path, where: str
) -> None:
    inbox = f"raftplug:{{{names_digest('g', ['n1']).hex()[:16]}/n1}}:inbox"
    key = inbox if where == "inbox" else "raftplug:directory"
    with redis.Redis(port=server.port) as client:
        client.set(key, "mine")
        refused(node(tmp_path / "n1", server.url), 1, key, "another type", "prefix")
        assert client.get(key) == b"mine"
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(
    "url",
    [REFUSED, f"nats://{REFUSED}", "redis://localhost:port", "redis://[::1"],
    ids=["bare", "scheme", "port", "host"],
)
@pytest.mark.parametrize("command", ["node", "read"])
def test_node_and_read_reject_a_malformed_or_unsupported_url(tmp_path: Path, url: str, command: str) -> None:
    if command == "node":
        refused(node(tmp_path / "n1", url), 2)
    else:
        refused(raftplug("read", "--redis", url, "{}"), 2)
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("arguments", CLIENTS, ids=lambda arguments: arguments[0])
def test_client_commands_report_an_unreachable_redis(arguments: tuple[str, ...]) -> None:
    command, *more = arguments
    refused(raftplug(command, "--redis", REFUSED_URL, *more), 1, REFUSED)


@pytest.mark.parametrize("arguments", CLIENTS, ids=lambda arguments: arguments[0])
def test_client_commands_report_a_server_that_is_not_redis(arguments: tuple[str, ...], http_server: str) -> None:
    command, *more = arguments
    refused(raftplug(command, "--redis", http_server, *more), 1, "Redis")


@pytest.mark.parametrize("arguments", CLIENTS, ids=lambda arguments: arguments[0])
def test_client_commands_report_a_wrong_redis_password_without_printing_it(arguments: tuple[str, ...]) -> None:
    command, *more = arguments
    with EmbeddedServer(arguments=("--requirepass", "right")) as server:
        line = refused(raftplug(command, "--redis", f"redis://:wrong@127.0.0.1:{server.port}", *more), 1, "password")
    assert ":wrong" not in line


@pytest.mark.parametrize("arguments", CLIENTS, ids=lambda arguments: arguments[0])
@pytest.mark.usefixtures("no_fakeredis")
def test_client_commands_report_a_redis_directory_key_of_the_wrong_type(
    arguments: tuple[str, ...], server: EmbeddedServer
) -> None:
    command, *more = arguments
    with redis.Redis(port=server.port) as client:
        client.set("raftplug:directory", "mine")
        refused(raftplug(command, "--redis", server.url, *more), 1, "raftplug:directory", "another type")


@pytest.mark.parametrize("arguments", CLIENTS, ids=lambda arguments: arguments[0])
def test_client_commands_report_a_group_that_no_node_hosts(arguments: tuple[str, ...], server: EmbeddedServer) -> None:
    command, *more = arguments
    refused(raftplug(command, "--redis", server.url, "--group", "nobody", *more), 1, "'nobody'", "prefix")


# -- transitions and queries -----------------------------------------------------------------------------------------


@pytest.mark.parametrize("command", ["propose", "read"])
@pytest.mark.parametrize(
    ("text", "words"),
    [
        ('{"op":', ("not JSON", "column 7")),
        ("{'op': 1}", ("not JSON", "column 2")),
        ("[1,\n2,]", ("not JSON", "line 2, column ")),
        ("", ("not JSON", "column 1")),
        ("NaN", ("NaN",)),
        ("[" * 100_000, ("nested too deep",)),
        ("9" * 5000, ("digits",)),
    ],
    ids=["cut", "quotes", "comma", "empty", "nan", "deep", "long"],
)
def test_propose_and_read_reject_malformed_json_with_its_position_or_cause(
    command: str, text: str, words: tuple[str, ...]
) -> None:
    refused(raftplug(command, "--redis", REFUSED_URL, "--", text), 2, *words)


@pytest.mark.parametrize(
    ("text", "words"),
    [
        (str(1 << 64), ("2^64",)),
        ('["\\ud800"]', ("surrogate",)),
        ("[" * 101 + "]" * 101, ("nested too deep",)),
        (json.dumps({"key": "x" * (100 << 10), "more": ["y" * (100 << 10)] * 16}), ("1638400",)),
    ],
    ids=["large-int", "surrogate", "deep", "over-the-limit"],
)
def test_propose_rejects_an_unencodable_or_oversized_transition(
    text: str, words: tuple[str, ...], tmp_path: Path
) -> None:
    done = raftplug("propose", "--redis", REFUSED_URL, "--json", "-", stdin=f"{text}\n")
    line = refused(done, 1, "line 1: ", *words)
    assert json.loads(done.stdout)["acknowledged"] == 0
    assert "--session load-" in line
    if len(text) < 1000:
        refused(raftplug("propose", "--redis", REFUSED_URL, text), 1, *words)


@pytest.mark.parametrize("value", ["0", "-1", "nan", "inf", "soon"])
def test_read_rejects_an_invalid_timeout(value: str) -> None:
    refused(raftplug("read", "--redis", REFUSED_URL, "--timeout", value, "{}"), 2, "--timeout", value)


def test_propose_rejects_an_empty_or_overlong_session_name() -> None:
    refused(raftplug("propose", "--redis", REFUSED_URL, "--session", "", "{}"), 2, "session")
    refused(raftplug("propose", "--redis", REFUSED_URL, "--session", "x" * 300, "{}"), 2, "session")


def test_node_rejects_an_unknown_core_in_the_environment(server: EmbeddedServer, tmp_path: Path) -> None:
    options = ("--id", "n1", "--peers", "n1", "--redis", server.url, "--data-dir", str(tmp_path / "n1"))
    refused(raftplug("node", *options, "--machine", "kv", "--bootstrap", RAFTPLUG_CORE="rust"), 2, "RAFTPLUG_CORE=rust")
    assert list(tmp_path.iterdir()) == []


def test_cluster_bootstraps_after_a_failed_start_with_a_wrong_redis_url(cluster: Cluster, http_server: str) -> None:
    refused(node(cluster.directory / "n1", http_server), 1)
    cluster.start("n1", "n2", "n3", bootstrap=True)
    succeeded(cluster.run("propose", '{"op":"put","key":"k","value":1}'))
