"""What commands print into a pipe under a user's settings, which `support.environment` replaces for other tests.

Python buffers a pipe unless PYTHONUNBUFFERED is set, and most locales are stricter than C.UTF-8.
"""

import contextlib
import os
import re
import select
import subprocess
import sys
import time

import pytest

from support.dev import COMMAND, dev
from support.pages import DOCS
from support.processes import installed, invoke, program, succeeded
from support.waiting import PATIENCE_S

pytestmark = [pytest.mark.process, pytest.mark.server, pytest.mark.slow]
KEY = "東京"
LATIN_1 = {"PYTHONIOENCODING": "latin-1"}  # As in de_DE.ISO-8859-1, which few hosts have installed.
# Further refreshes would fill the buffer, and so hide a missing flush.
HOURLY_STATUS = """
import runpy, raftplug.cli.commands.status
raftplug.cli.commands.status._WATCH_S *= 3600
runpy.run_module("raftplug", run_name="__main__", alter_sys=True)
"""


@pytest.fixture(autouse=True)
def buffered(monkeypatch):
    monkeypatch.delenv("PYTHONUNBUFFERED")


@pytest.fixture(scope="module")
def redis():
    with dev("--nodes", 1) as cluster:
        for words in (
            ("kv", "put", KEY, "blue"),
            ("queue", "put", KEY, "--group", "queue"),
            ("sql", "--group", "sqlite", f"create table t(a); insert into t values('{KEY}')"),
        ):
            succeeded(invoke(*words, "--redis", cluster.redis))
        yield "--redis", cluster.redis


@contextlib.contextmanager
def piped(*command, stream="stdout", **environment):
    """Start a command.  Yields a function that waits for a text in its stream, while the command still runs."""
    with subprocess.Popen(command, env=os.environ | environment, bufsize=0, **{stream: subprocess.PIPE}) as process:
        pipe, received = getattr(process, stream), bytearray()

        def expect(text):
            until = time.monotonic() + PATIENCE_S
            while text.encode() not in received:
                assert select.select([pipe], [], [], max(0, until - time.monotonic()))[0], (text, received)
                received.extend(pipe.read(1 << 16) or pytest.fail(f"the command has ended: {received}"))
            assert process.poll() is None
            return received.decode()

        try:
            yield expect
        finally:
            process.terminate()
            process.communicate()


@pytest.mark.parametrize(("options", "end"), [((), "Ctrl-C to stop"), (("--json",), "}\n")])
def test_dev_flushes_its_summary_to_a_pipe_while_running(options, end):
    with piped(*COMMAND, "--nodes", "1", *options) as expect:
        assert "redis://127.0.0.1:" in expect(end)


@pytest.mark.parametrize("options", [(), ("--json",)])
def test_kv_watch_flushes_each_event_to_a_pipe(redis, options):
    key = "watched" + "".join(options)
    with piped(*program(), "kv", "watch", key, "--revision", "1", *options, *redis) as expect:
        for value in ("first", "second"):
            succeeded(invoke("kv", "put", key, value, *redis))
            expect(value)


@pytest.mark.parametrize(("options", "end"), [((), "traffic: "), (("--json",), "}\n")])
def test_status_watch_flushes_to_a_pipe_before_its_next_refresh(redis, options, end):
    with piped(sys.executable, "-c", HOURLY_STATUS, "status", "--watch", *options, *redis) as expect:
        expect(end)


def test_lock_run_passes_its_programs_output_to_a_pipe_while_running(redis):
    holder = "sh", "-c", "echo held; exec sleep 600"
    with piped(*program(), "lock", "run", "report", "--group", "primitives", *redis, "--", *holder) as expect:
        expect("held\n")


@pytest.mark.parametrize(("stream", "line"), [("stdout", "default is now led by n1\n"), ("stderr", "leads in term 1")])
def test_node_flushes_its_log_and_a_hooks_prints_to_a_pipe_while_running(tmp_path, stream, line):
    page = (DOCS / "plugins" / "hooks.md").read_text()
    hook = re.search(r"@hookimpl\ndef raftplug_leader_changed[^`]*", page)[0]
    path = installed(tmp_path, "chatty", f"from raftplug import hookimpl\n{hook}")
    options = "--id n1 --peers n1 --machine kv --bootstrap --url memory://pipes --data-dir"
    with piped(*program(), "node", *options.split(), tmp_path / "n1", stream=stream, PYTHONPATH=path) as expect:
        expect(line)


def test_demo_flushes_its_progress_to_a_pipe_while_running():
    with piped(*program(), "demo", "--seconds", "600") as expect:
        expect(" s  ")


@pytest.mark.parametrize("words", ["kv get 東京", "kv dump -", "backup -", "status --json"])
@pytest.mark.skipif(not os.path.exists("/dev/full"), reason="needs /dev/full")
def test_command_fails_if_its_buffered_output_cannot_be_written(redis, words):
    with open("/dev/full", "wb") as full:
        done = subprocess.run([*program(), *words.split(), *redis], stdout=full, stderr=subprocess.PIPE, text=True)
    assert done.returncode == 1 and "no space left" in done.stderr.lower() and "Traceback" not in done.stderr


@pytest.mark.parametrize(
    "words",
    [
        ("kv", "range"),
        ("kv", "watch", KEY, "--revision", "1", "--count", "1"),
        ("queue", "peek", "ready", "--group", "queue"),
        ("sql", "--group", "sqlite", "select * from t"),
    ],
    ids=lambda words: " ".join(words[:2]),
)
def test_commands_escape_characters_that_the_output_encoding_lacks(redis, words):
    done = subprocess.run([*program(), *words, *redis], env=os.environ | LATIN_1, capture_output=True)
    assert done.returncode == 0 and rb"\u6771\u4eac" in done.stdout, done.stderr


def test_commands_escape_characters_in_an_ascii_locale(redis):
    ascii_only = {"LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONIOENCODING": ""}
    command = [*program(), "sql", "--group", "sqlite", "select * from t", *redis]
    assert rb"\u6771\u4eac" in subprocess.check_output(command, env=os.environ | ascii_only)


def test_sql_dump_is_utf_8_regardless_of_the_output_encoding(redis):
    command = [*program(), "sql", "dump", "-", "--group", "sqlite", *redis]
    assert KEY.encode() in subprocess.check_output(command, env=os.environ | LATIN_1)
