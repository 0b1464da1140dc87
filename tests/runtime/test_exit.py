"""A node that its program has not stopped stops cleanly when Python exits.

The fixture `run` executes PROGRAM with a given body.  A different `factor` changes the state machine's code, which is
only safe if the previous run left a final snapshot.
"""

import re
import subprocess
import sys

import pytest

from support.servers import start_server as start_server

pytestmark = pytest.mark.process

PROGRAM = """
import asyncio, atexit, multiprocessing, os, signal, sys, tempfile, threading, time
import raftplug
from raftplug.kit.closing import at_exit

class Counter(raftplug.Replicated):
    value = 0

    @raftplug.replicated
    def add(self, number):
        self.value += {factor} * number
        return self.value

def start(id="a", **options):
    global node
    options = dict(peers=[id], data_dir=id, state_machine=Counter()) | options
    node = raftplug.Node(id, url={url!r}, bootstrap=True, **options).start()

def add():
    print(raftplug.proxy(Counter, node, 30).add(1), flush=True)

{body}
"""
ENDINGS = {
    "end": ("start(); add()", 0),
    "exit": ("start(); add(); sys.exit(3)", 3),
    "exception": ("start(); add(); sys.excepthook = lambda *_: None; 1 / 0", 1),
    "ctrl-c": (
        "signal.signal(2, signal.default_int_handler); sys.excepthook = lambda *_: None\n"
        "start(); add(); signal.raise_signal(2)",
        -2,
    ),
    "sigterm": ("signal.signal(15, lambda *_: sys.exit()); start(); add(); signal.raise_signal(15)", 0),
    "asyncio": (
        "async def main(): start(); print(await raftplug.async_proxy(Counter, node, 30).add(1))\nasyncio.run(main())",
        0,
    ),
    "forgotten": ("start(); add(); del node; import gc; gc.collect()", 0),
    "handler uses it": ("atexit.register(add); start()", 0),
    "handler stops it": ("atexit.register(lambda: node.stop()); start(); add()", 0),
    "cleanup of a client": ("at_exit(add); start()", 0),
    "thread": ("start(); threading.Thread(target=lambda: (threading.main_thread().join(), add())).start()", 0),
    "no new threads": (  # As in some releases of Python 3.12.
        "def refuse(_): raise RuntimeError('at interpreter shutdown')\n"
        "atexit.register(setattr, threading.Thread, 'start', refuse); start(); add()",
        0,
    ),
    "fork": ("start(); os.fork() or sys.exit(); assert os.wait()[1] == 0; add()", 0),
    "multiprocessing": ("multiprocessing.get_context('fork').Process(target=lambda: (start(), add())).start()", 0),
}


@pytest.fixture
def run(tmp_path, start_server):
    url = start_server().url

    def run(body, factor=1):
        (tmp_path / "counter.py").write_text(PROGRAM.format(factor=factor, body=body, url=url))
        command = [sys.executable, "-W", "ignore", "counter.py"]
        return subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=90)

    return run


@pytest.mark.slow_cases
@pytest.mark.parametrize("ending", ENDINGS)
def test_normal_exit_leaves_a_snapshot_so_that_a_restart_with_a_changed_method_keeps_the_state(run, ending):
    body, code = ENDINGS[ending]
    first = run(body)
    assert (first.returncode, first.stdout) == (code, "1\n"), first.stderr
    assert "Traceback" not in first.stderr and "ulimit" not in first.stderr
    second = run("start(); add()", factor=2)
    assert second.stdout == "3\n", second.stderr


MACHINES = """
import io, pathlib, shutil
scratch = tempfile.TemporaryDirectory()

class InMemory(raftplug.StateMachine):
    def __init__(self): self.items = []
    def apply_transition(self, item): self.items.append(item); return len(self.items)
    def create_snapshot(self, index, term): return raftplug.Snapshot(index, term, len(self.items))
    def set_snapshot(self, snapshot): [self.apply_transition(1) for _ in range(snapshot.data)]

class InFiles(InMemory):
    def count(self): return len(list(pathlib.Path(scratch.name).glob("*")))
    def apply_transition(self, item): pathlib.Path(scratch.name, str(self.count())).touch(); return self.count()
    def create_snapshot(self, index, term): return raftplug.Snapshot(index, term, self.count())

def insert():
    db = __import__("raftplug_sqlite").connect(client, autocommit=True)
    db.execute("CREATE TABLE IF NOT EXISTS t (a)")
    return db.execute("INSERT INTO t VALUES (1)").lastrowid
"""
# For each kind: the state machine, a write that returns the number of writes so far, and the program's cleanup.
KINDS = {
    "files": ("InFiles()", "client.propose(1)", "shutil.rmtree(scratch.name)"),
    "files that Python removes": ("InFiles()", "client.propose(1)", "pass"),
    "memory": ("InMemory()", "client.propose(1)", "machine.items.clear()"),
    "keyed": ("raftplug.keyed(Counter)", "client.propose(dict(key='a', call=['add', 1]))", "pass"),
    "kv": ("'kv'", "client.propose(dict(op='put', key=b'a', value=b''))['revision'] - 1", "pass"),
    "sqlite": ("'sqlite'", "insert()", "pass"),
}


@pytest.mark.slow_cases
@pytest.mark.parametrize("kind", KINDS)
def test_no_kind_of_exit_or_signal_loses_a_write(run, kind, tmp_path):
    machine, write, clean_up = KINDS[kind]
    for number, ending in enumerate(
        ["pass", "sys.exit(3)", "1 / 0", *[f"signal.raise_signal({n})" for n in (2, 15, 9)]]
    ):
        file = tmp_path / "ending"
        file.write_text(ending)  # In the program itself, it would count as an edit of the machine.
        ended = run(f"""{MACHINES}
signal.signal(2, signal.default_int_handler); signal.signal(15, lambda *_: sys.exit()); sys.excepthook = lambda *_: None
start(state_machine=(machine := {machine}))
client = raftplug.Client(**node.client_options())
try: {write}; client.backup(io.BytesIO()); print({write}, flush=True); exec(pathlib.Path({str(file)!r}).read_text())
finally: {clean_up}
""")
        assert ended.stdout == f"{2 * number + 2}\n", ended.stderr
        assert not re.search("damage|Error|failed to", ended.stderr)
        if "9" not in ending:  # The last run is killed; it only checks what the previous run left.
            assert ("no final snapshot" in ended.stderr) == machine.startswith(("In", "Bare"))


@pytest.mark.slow
def test_exit_does_not_save_a_state_that_the_program_has_reset(run):
    body = f"{MACHINES}\nstart(state_machine=(machine := InMemory())); print(node.propose(1).result())"
    assert [run(f"{body}; machine.items = [1] * 7").stdout for _ in range(2)] == ["1\n", "2\n"]


def test_exit_takes_no_snapshot_that_falls_due_after_the_programs_cleanup(run):
    body = f"""{MACHINES}
class Slow(InMemory):
    def apply_transition(self, item):
        if item == "during the exit" and not ended.exists():
            running.set()
            while not node._runtime.loop.is_stopping: time.sleep(0.01)
        self.items.append(item)
    def create_snapshot(self, index, term):
        if running.is_set(): print("saved", self.items)
        return raftplug.Snapshot(index, term, list(self.items))
    def set_snapshot(self, snapshot): self.items = list(snapshot.data)

running, ended = threading.Event(), pathlib.Path("ended")
start(state_machine=(machine := Slow()), settings=raftplug.Settings(snapshot_entries=1))
if ended.exists():
    print(node.read(lambda machine: list(machine.items)))
else:
    node.propose("acknowledged").result()
    node.propose("during the exit")
    running.wait()
    machine.items.clear()
    ended.touch()
"""
    first = run(body)
    assert (first.returncode, first.stdout) == (0, "") and "no final snapshot" in first.stderr, first.stderr
    assert run(body).stdout == "['acknowledged', 'during the exit']\n"


@pytest.mark.slow_cases
@pytest.mark.parametrize(
    ("body", "count"),
    [
        ("start(); add(); add(); assert signal.getsignal(15) is signal.SIG_DFL", 1),
        ("start(); node.read(id); signal.signal(15, print); add()", 0),
        ("start(state_machine='kv'); node.propose(dict(op='put', key=b'a', value=b'')).result()", 0),
    ],
)
def test_missing_sigterm_handler_is_warned_of_once_if_replay_depends_on_user_code(run, body, count):
    for _ in range(2):  # With a new directory, and with a used one.
        ended = run(body)
        assert (ended.returncode, ended.stderr.count("no handler for SIGTERM")) == (0, count)


@pytest.mark.slow
def test_all_nodes_of_a_process_stop_cleanly_at_exit(run):
    body = "for id in 'abc': start(id, peers=list('abc'))\nadd()"
    assert run(body).stdout == "1\n"
    assert run(body, factor=2).stdout == "3\n"


@pytest.mark.slow
def test_exit_is_silent_if_the_data_directory_was_a_temporary_directory(run):
    ended = run("directory = tempfile.TemporaryDirectory(); start(data_dir=directory.name); add()")
    assert (ended.returncode, ended.stdout) == (0, "1\n")
    assert "Error" not in ended.stderr and "stop" not in ended.stderr


@pytest.mark.slow
def test_state_machine_whose_close_hangs_does_not_block_exit(run):
    ended = run("""
class Stuck(raftplug.StateMachine):
    def apply_transition(self, transition): pass
    def close(self): threading.Event().wait()
start(state_machine=lambda node_id: Stuck())
sys.modules[raftplug.Node.__module__]._EXIT_S = 0.1
""")
    assert ended.returncode == 0 and "node a has not stopped" in ended.stderr


HANDSHAKES = """
import os, threading, time
from raftplug.kit import closing, forks
def connect():
    while True:
        with forks.postponed():
            os.write(1, b"(")
            begun.set()
            ending.wait()
            time.sleep(0.1)
            os.write(1, b")")
begun, ending = threading.Event(), threading.Event()
closing.at_exit(ending.set)
threading.Thread(target=connect, daemon=True).start()
begun.wait()
"""


@pytest.mark.slow
def test_process_does_not_exit_during_a_tls_handshake():
    assert subprocess.check_output([sys.executable, "-c", HANDSHAKES]).endswith(b"()")
