"""The web applications of the manual run as printed, through a migration and a killed leader."""

import json
import os
import re
import subprocess
import sys
import threading
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from itertools import count

import pytest

from raftplug.testing import NodeProcesses
from support.manual import section
from support.ports import free_ports
from support.waiting import wait_until

pytestmark = [pytest.mark.process, pytest.mark.server, pytest.mark.slow]
EXAMPLES = section("sqlite.md", "Web applications")
HTTP = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def ask(port, path="", method="GET"):
    with HTTP.open(
        urllib.request.Request(f"http://127.0.0.1:{port}/cities{path}", method=method), timeout=60
    ) as answer:
        return json.load(answer)


def is_up(port):
    with suppress(OSError):
        return ask(port) == []


@pytest.mark.timeout(230)
def test_flask_and_fastapi_examples_lose_no_request_during_a_migration_or_leader_crash(tmp_path):
    def run(*words):
        done = subprocess.run([sys.executable, "-m", *words], cwd=tmp_path, capture_output=True, text=True)
        assert done.returncode == 0, done.stderr

    def migrate():
        run("alembic", "revision", "--autogenerate")
        run("alembic", "upgrade", "head")

    def load(port):
        for number in count():
            added.append(ask(port, f"/{port}-{number}", "POST")["added"])
            assert f"{port}-{number}" in ask(port)
            if is_over.wait(0.02):
                return

    def await_more():
        before = len(added)
        wait_until(lambda: len(added) > before + 20 or any(each.done() for each in loads), "requests are answered")

    added, is_over, ports = [], threading.Event(), free_ports(2)
    with NodeProcesses("sqlite") as cluster, ExitStack() as stack:
        run("alembic", "init", "migrations")
        for text, name in re.findall(r"(?ms)^```python\n(# (\S+\.py).*?)^```$", EXAMPLES):
            (tmp_path / name).write_text(
                text.replace("sqlite?url=redis://127.0.0.1:7379", f"?url={cluster.server.url}")
            )
        migrate()
        for port, words in zip(ports, re.findall(r"(?m)^# \S+\.py: (.*)", EXAMPLES), strict=True):
            command = [sys.executable, "-m", *words.split(), "--port", str(port)]
            server = subprocess.Popen(command, cwd=tmp_path, env=os.environ, stdout=subprocess.DEVNULL)
            stack.callback(server.wait)
            stack.callback(server.kill)
        wait_until(lambda: all(map(is_up, ports)), "the applications")
        pool = stack.enter_context(ThreadPoolExecutor(2))
        stack.callback(is_over.set)
        loads = [pool.submit(load, port) for port in ports]
        await_more()
        models = tmp_path / "models.py"
        models.write_text(models.read_text().replace("Mapped[str]", "Mapped[str | None]\n    size: Mapped[int | None]"))
        migrate()
        await_more()
        cluster.kill(cluster.leader())
        await_more()
        is_over.set()
        for each in loads:
            each.result()
        assert sorted(ask(ports[0])) == sorted(ask(ports[1])) == sorted(added)
        query = {"op": "query", "sql": "select count(*), count(size) from cities", "parameters": [], "steps": 10**6}
        assert cluster.client.read(query)["rows"] == [[len(added), 0]]
