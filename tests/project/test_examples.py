"""The programs in examples/ do what their READMEs say."""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
import sys
import time
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from websockets.sync.client import connect

from raftplug.transport.embedded_server import EmbeddedServer
from support.ports import free_ports
from support.servers import valkey_server  # noqa: F401  (a fixture)
from support.waiting import wait_until

pytestmark = [pytest.mark.process, pytest.mark.server, pytest.mark.slow]

EXAMPLES = Path(__file__).parents[2] / "examples"


@contextlib.contextmanager
def running(directory: Path, url: str, commands: list[list[str]]) -> Iterator[list[subprocess.Popen[bytes]]]:
    """Start one Python process for each list of arguments, and kill them all at the end of the block."""
    environment = {**os.environ, "RAFTPLUG_REDIS": url}
    with contextlib.ExitStack() as stack:
        processes = []
        for command in commands:
            process = subprocess.Popen([sys.executable, *command], cwd=directory, env=environment)
            processes.append(stack.enter_context(process))
            stack.callback(process.kill)
        yield processes


@pytest.mark.every_commit
def test_calculator_example_keeps_its_sum_when_the_leader_stops() -> None:
    command = [sys.executable, EXAMPLES / "calculator/calculator.py"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert done.returncode == 0 and "Traceback" not in done.stderr, done.stderr
    assert done.stdout == "[5, 5, 5]\n[42, 42]\n"
    assert done.stdout in (EXAMPLES / "calculator/README.md").read_text()


def enter(port: int, after: int = 0) -> Any:
    return connect(f"ws://127.0.0.1:{port}/rooms/lobby?after={after}")


@contextlib.contextmanager
def chat(directory: Path, url: str) -> Iterator[tuple[list[int], list[subprocess.Popen[bytes]]]]:
    """Run the three chat servers, and yield their ports and their processes."""
    ports = free_ports(3)
    commands = [[str(EXAMPLES / "chat/chat.py"), f"n{number}", str(port)] for number, port in enumerate(ports, 1)]

    def is_served(port: int) -> bool:
        with contextlib.suppress(OSError), urllib.request.urlopen(f"http://127.0.0.1:{port}/lobby", timeout=30) as page:
            return b"<title>Chat</title>" in page.read()
        return False

    with running(directory, url, commands) as servers:
        for port in ports:
            wait_until(lambda port=port: is_served(port), "a server answers")
        yield ports, servers


def test_chat_example_loses_no_message_when_a_server_is_killed(valkey_server, tmp_path):  # noqa: F811
    with chat(tmp_path, valkey_server.url) as (ports, servers), enter(ports[0]) as ann:
        with enter(ports[1]) as bob:
            ann.send("hello")
            first = json.loads(bob.recv(30))
            assert first["text"] == "hello"
            servers[1].kill()
        for text in ("are you there?", "Bob?"):
            ann.send(text)
        with enter(ports[2], first["revision"]) as bob:
            assert [json.loads(bob.recv(30))["text"] for _ in range(2)] == ["are you there?", "Bob?"]


def test_chat_example_delivers_each_message_once_after_a_long_redis_outage(tmp_path):
    with EmbeddedServer() as server, chat(tmp_path, server.url) as (ports, _), enter(ports[0]) as ann:
        ann.send("before")
        assert json.loads(ann.recv(30))["text"] == "before"
        server.kill()
        ann.send("during")
        with enter(ports[1]) as bob:
            time.sleep(12)  # The outage outlasts the 10 s after which a call times out.
            server.restart()
            ann.send("after")
            assert [json.loads(bob.recv(60))["text"] for _ in range(3)] == ["before", "during", "after"]
        assert [json.loads(ann.recv(60))["text"] for _ in range(2)] == ["during", "after"]
