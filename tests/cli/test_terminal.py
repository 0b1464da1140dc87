"""Command output in an 80-column terminal: values are not truncated, and control characters in data are escaped."""

import contextlib
import os
import pty
import re
import shlex
import subprocess
import sys
import termios
from concurrent.futures import ThreadPoolExecutor

import click
import pyte
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftplug import plugins
from raftplug.cli import binary_stdout, main, terminal
from raftplug.cli.commands.demo.screen import Screen
from support.dev import COMMAND
from support.ports import REFUSED_URL
from support.processes import installed, invoke, raftplug, refused
from support.waiting import wait_until

WIDTH = 80
KEY = "service/web/database_url"
VALUE = "postgresql://db.internal.example:5432/shop_production"
HOSTILE = "[bold]a\x1b]0;title\x07\x9b2J\rb  c"
ESCAPED = r"[bold]a\x1b]0;title\x07\u009b2J\rb  c"


def open_terminal():
    ours, theirs = pty.openpty()
    termios.tcsetwinsize(theirs, (24, WIDTH))
    return ours, theirs


def read_all(descriptor):
    received = b""
    with open(descriptor, "rb", buffering=0) as file, contextlib.suppress(OSError):  # Linux ends a pty with EIO.
        while piece := file.read(1 << 16):
            received += piece
    return received


def received_from(function, encoding="utf-8"):
    """Call a function with a terminal as stdout, and return what the terminal has received."""
    ours, theirs = open_terminal()
    with ThreadPoolExecutor(1) as pool:
        received = pool.submit(read_all, ours)
        with open(theirs, "w", encoding=encoding) as stream, contextlib.redirect_stdout(stream):
            function()
        return received.result().decode(encoding)


def run(line):
    return received_from(lambda: main.main(shlex.split(line), "raftplug", standalone_mode=False))


def screen_of(received):
    """The lines that a user sees."""
    screen = pyte.Screen(WIDTH, received.count("\n") + len(received) // WIDTH + 2)
    pyte.Stream(screen).feed(received)
    return "\n".join(line.rstrip() for line in screen.display).rstrip().splitlines()


def assert_fits(received):
    """Assert that no line wraps in the terminal, and that no cell is truncated."""
    assert received.strip() and not re.search(r"\w…", received)
    assert screen_of(received) == received.rstrip().splitlines()


@pytest.fixture(autouse=True)
def columns(monkeypatch):
    monkeypatch.setenv("COLUMNS", str(WIDTH))
    monkeypatch.setenv("TERM", "xterm")


@pytest.fixture(params=["with rich", "without rich"])
def rich(request, monkeypatch):
    if request.param == "without rich":
        for name in ["rich", *(name for name in sys.modules if name.startswith("rich."))]:
            monkeypatch.setitem(sys.modules, name, None)


@contextlib.contextmanager
def dev_in_terminal(*arguments):
    """Run `raftplug dev`; yield what it has printed when it is ready."""
    ours, theirs = open_terminal()
    with subprocess.Popen([*COMMAND, *arguments], stdout=theirs) as process, open(ours, "rb", buffering=0) as file:
        os.close(theirs)
        try:
            received = b""
            while b"Ctrl-C to stop" not in received:
                received += file.read(1 << 16)
            yield received.decode()
        finally:
            process.terminate()
            process.wait()


@pytest.fixture(scope="module")
def dev():
    with dev_in_terminal("--restart-after", "3600") as received, pytest.MonkeyPatch.context() as patch:
        patch.setenv("RAFTPLUG_REDIS", re.search(r"RAFTPLUG_REDIS=(\S+)", received)[1])
        for words in (
            ("kv", "put", KEY, VALUE),
            ("kv", "put", "hostile", HOSTILE),
            ("queue", "put", "--group", "queue", HOSTILE),
            ("sql", "--group", "sqlite", f"create table t(a); insert into t values('{HOSTILE}'), ('[bold]a\x1b[2J')"),
        ):
            assert invoke(*words).returncode == 0
        yield received


@pytest.mark.slow
def test_command_tables_fit_80_columns_without_truncating_values(dev, rich, tmp_path):
    assert VALUE in run("kv range service/") and KEY in run("kv range service/")
    invoke("backup", str(tmp_path / "backup"))
    for line in (
        "status",
        "status --details",
        "members list",
        "groups list",
        "snapshot",
        "plugins",
        "plugins check raftplug-tcp",
        "doctor",
        f"verify {tmp_path}/backup",
        f"rehearse {tmp_path}/backup",
        "kv range",
        "kv lease grant 60",
        "kv lease list",
        "lock break --group primitives report",
        "queue stats --group queue",
        "queue peek --group queue",
        f"sql --group sqlite \"select '{VALUE}' as a, '{VALUE}' as b, null as c\"",
    ):
        assert_fits(run(line))


@pytest.mark.slow
@pytest.mark.parametrize(
    "line",
    [
        "kv get hostile",
        "kv range hostile",
        "queue peek --group queue",
        "queue peek --group queue --raw",
        "sql --group sqlite 'select a from t'",
        f"sql --group sqlite 'select 1 as \"{HOSTILE}\"'",
        f"lock break --group primitives '{HOSTILE}'",
    ],
    ids=ascii,
)
def test_control_characters_are_shown_as_escapes(dev, line):
    assert ESCAPED in run(line)


@pytest.mark.slow
@pytest.mark.parametrize("line", ["kv dump -", "kv watch hostile --revision 1 --count 1", "sql --group sqlite dump"])
def test_dump_and_watch_send_no_control_characters_to_a_terminal(dev, line):
    received = run(line).replace("\r\n", "")
    assert "[bold]a" in received and received.isprintable()


@pytest.mark.slow
def test_kv_get_and_raw_queue_peek_write_unescaped_values_to_a_pipe(dev):
    assert invoke("kv", "get", "hostile").stdout == HOSTILE + "\n"
    assert invoke("queue", "peek", "--group", "queue", "--raw").stdout == HOSTILE


@pytest.mark.slow
def test_status_prints_six_lines_when_healthy_and_explains_a_down_node(dev):
    """The last test that uses `dev`: it kills a node."""
    assert all(len(line) <= WIDTH for line in dev.splitlines() if not line.startswith("data"))
    wait_until(lambda: len(screen_of(run("status"))) == 6, "a headline, three nodes and one line for the groups")
    os.kill(int(re.search(r"n1  pid (\d+)", dev)[1]), 9)
    received = wait_until(lambda: "\nn1: down" in (shown := run("status")) and shown, "n1 to be down")
    assert_fits(received)
    assert "n1: down: no response to this client or to n2, n3." in screen_of(received)


def test_demo_screen_fits_80_columns_without_truncating_or_breaking_words(rich, monkeypatch):
    monkeypatch.setattr("raftplug.cli.commands.demo.screen._INTERVAL_S", {True: 0, False: 0})
    node = {"id": "n1", "role": "pre-candidate", "term": 2, "commit": 1_234_567, "applied": 1_234_567, "lag": 0}

    def play():
        screen = Screen(to_stderr=False)
        screen.show({"nodes": [node]}, (), None)
        screen.say("unbroken " * 20)
        screen.close()

    received = received_from(play)
    assert "…" not in received and " ".join(screen_of(received)).split().count("unbroken") == 20


@pytest.mark.parametrize("encoding", ["latin-1", "ascii"])
def test_the_demo_runs_in_a_narrow_terminal_without_unicode(monkeypatch, encoding):
    monkeypatch.setattr("raftplug.cli.commands.demo.screen._INTERVAL_S", {True: 0, False: 0})
    monkeypatch.setenv("COLUMNS", "50")
    node = {"id": "n1", "role": "pre-candidate", "term": 2, "commit": 1_234_567, "applied": 1_234_567, "lag": 0}

    def play():
        screen = Screen(to_stderr=False)
        screen.show({"nodes": [node]}, (), None)
        screen.close()

    assert "n1" in received_from(play, encoding)


def test_help_does_not_truncate_any_command_description():
    groups = [main]
    for group in groups:
        context = click.Context(group, terminal_width=WIDTH - 2)
        assert not re.findall(r"(?m)^  .*\.\.\.$", group.get_help(context))
        commands = [group.get_command(context, name) for name in group.list_commands(context)]
        groups += [command for command in commands if isinstance(command, click.Group)]


CELLS = st.lists(st.text("ab-/é語", min_size=1, max_size=30), max_size=5).map(" ".join)


@pytest.mark.slow
@settings(derandomize=True, max_examples=60, deadline=None)
@given(st.lists(st.tuples(CELLS, CELLS, CELLS), max_size=3), st.integers(10, 120), st.booleans())
def test_table_layout_never_splits_a_word_or_an_unwrappable_cell(rows, width, may_wrap):
    columns = [terminal.Column(name, cells, False, may_wrap) for name, *cells in zip("XYZ", *rows, strict=True)]
    lines = list(terminal.table_lines(columns, width))
    cells = [cell for row in rows for cell in row]
    words = [word for word in " ".join(lines).split() if word not in "XYZ"]
    assert sorted(words) == sorted(" ".join(cells).split())
    assert may_wrap or all(any(cell in line for line in lines) for cell in cells)
    assert all(terminal.width_of(line) <= width or line in words or line in cells for line in lines)


def test_binary_stdout_decodes_a_utf_8_character_split_across_writes_to_a_terminal():
    def write():
        with binary_stdout() as stdout:
            stdout.writelines([b"\xc3", b"\xa9\xc2", b"\x9b\x9b\t\xc3"])

    assert received_from(write) == "é\\u009b\\x9b\t\\xc3"


def test_command_of_an_uninstalled_plugin_names_the_package_to_install(monkeypatch):
    monkeypatch.setattr(plugins, "default", plugins.Plugins)
    for command, package in (("kv", "kv"), ("lock", "primitives"), ("queue", "queue"), ("sql", "sqlite")):
        refused(invoke(command), 2, f"pip install ./plugins/raftplug-{package}")


@pytest.mark.slow
def test_the_command_of_a_broken_plugin_names_the_failed_import(tmp_path):
    (tmp_path / "sortedcontainers.py").write_text("import a_missing_module")
    refused(raftplug("kv", "get", "a", PYTHONPATH=str(tmp_path)), 2, "raftplug-kv", "a_missing_module")


TRANSPORT = """
import raftplug
from raftplug.transport.cluster import Cluster

class Broker(Cluster):
    found = []
    def send_message(self, to, message): pass
    def receive_messages(self):
        self.found = ["the broker refuses the connection"]
        return []
    def problems(self): return self.found

@raftplug.hookimpl
def raftplug_clusters():
    return {"broker": lambda url, **options: Broker()}
"""


@pytest.mark.slow
def test_doctor_shows_the_problems_of_a_plugins_transport(tmp_path):
    done = raftplug("doctor", "--url", "broker://", PYTHONPATH=installed(tmp_path, "broker", TRANSPORT))
    assert done.returncode == 1 and re.search("transport +warn +the broker refuses", done.stdout)


@pytest.mark.slow
def test_python_core_fallback_is_mentioned_by_node_doctor_and_the_library_but_not_by_read(tmp_path):
    (tmp_path / "sitecustomize.py").write_text("import sys; sys.modules['raftplug._core'] = None")
    env = {"PYTHONPATH": str(tmp_path), "RAFTPLUG_CORE": "auto"}
    url = REFUSED_URL
    refused(raftplug("read", "1", "--redis", url, "--timeout", "0.1", **env), 1)
    doctor = raftplug("doctor", **env)
    assert doctor.stdout.count("several times slower") == 1 and not doctor.stderr
    node = raftplug("node", "--id=n1", "--machine=kv", f"--data-dir={tmp_path}/n1", f"--redis={url}", **env)
    assert node.stderr.count("pure Python") == 1 and "RuntimeWarning" not in node.stderr
    program = [sys.executable, "-c", "from raftplug import core; core.name"]
    assert b"RuntimeWarning" in subprocess.run(program, env={**os.environ, **env}, capture_output=True).stderr
