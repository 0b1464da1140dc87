"""Tests for `raftplug demo`: its consistency checker, its load generator, and the real command on both cores.

The checker (`History.judge`) must detect each kind of fault in hand-written histories (`Past`) and in a deliberately
faulty store (`Shop`).
"""

from __future__ import annotations

import json
import os
import random
import re
import signal
import socket
import subprocess
import sys
import threading
import time
import urllib.request
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import redis as redis_py
from raftplug_kv.demo.history import History, Write, value_of, version_of
from raftplug_kv.demo.load import Keys, Load, percentile

from raftplug import core, hookimpl
from raftplug.cli.commands.demo import workload
from raftplug.core import Future
from raftplug.errors import OutcomeUnknown, RaftplugError, TransitionFailed, Unavailable, UnknownMachine
from raftplug.plugins import Plugins
from raftplug.transport.embedded_server import EmbeddedServer
from support.machines import Adder
from support.waiting import wait_until

pytestmark = pytest.mark.process

KEY = "user0001"


class Past:
    """A history on a fake clock: every call is one second later than the one before."""

    def __init__(self) -> None:
        self.now = 0.0
        self.history = History(clock=self._tick)

    def _tick(self) -> float:
        self.now += 1.0
        return self.now

    def put(self, key: str = KEY) -> Write:
        write = self.history.begin_put(key)
        self.history.acknowledge(write, None)
        return write

    def append(self, token: str, before: str = "", key: str = "tokens") -> None:
        write = self.history.begin_append(key, token)
        self.history.acknowledge(write, before + token)

    def read(self, version: int, key: str = KEY) -> bool:
        return self.history.end_read(self.history.begin_read(key), value_of(key, version) if version else None)


@pytest.fixture
def past() -> Past:
    return Past()


def everywhere(state: dict[str, Any], **others: dict[str, Any]) -> dict[str, dict[str, Any]]:
    return {"n1": state, "n2": state, "n3": state} | others


# ------------------------------------------------------------------- the judge


def test_judge_finds_no_faults_in_a_correct_history(past: Past) -> None:
    past.put()
    past.put()
    past.append("a;")
    past.append("b;", "a;")
    assert past.read(2)
    verdict = past.history.judge(everywhere({KEY: value_of(KEY, 2), "tokens": "a;b;"}))
    assert (verdict.lost, verdict.duplicated, verdict.equal, past.history.stale_reads) == (0, 0, True, 0)
    assert (past.history.acknowledged, past.history.reads) == (4, 1)


@pytest.mark.parametrize(("held", "lost"), [(None, 3), (1, 2), (2, 1), (3, 0)])
def test_judge_counts_acknowledged_writes_newer_than_the_final_value_as_lost(
    past: Past, held: int | None, lost: int
) -> None:
    for _ in range(3):
        past.put()
    state = {KEY: value_of(KEY, held)} if held else {}
    assert past.history.judge(everywhere(state)).lost == lost


def test_judge_reports_a_lost_write_and_unequal_replicas_if_one_node_lacks_a_write(past: Past) -> None:
    past.put()
    past.put()
    verdict = past.history.judge(everywhere({KEY: value_of(KEY, 2)}, n3={KEY: value_of(KEY, 1)}))
    assert (verdict.lost, verdict.equal) == (1, False)


def test_judge_counts_a_missing_acknowledged_append_as_lost(past: Past) -> None:
    past.append("a;")
    past.append("b;", "a;")
    assert past.history.judge(everywhere({"tokens": "b;"})).lost == 1
    assert past.history.judge(everywhere({"tokens": "a;b;"}, n2={"tokens": "a;"})).lost == 1
    assert past.history.judge(everywhere({})).lost == 2


def test_judge_counts_a_repeated_append_on_any_node_as_duplicated(past: Past) -> None:
    past.append("a;")
    past.append("b;", "a;")
    assert past.history.judge(everywhere({"tokens": "a;b;a;"})).duplicated == 1
    assert past.history.judge(everywhere({"tokens": "a;b;"}, n3={"tokens": "a;b;b;b;"})).duplicated == 2


def test_judge_counts_an_append_that_was_never_proposed_as_duplicated(past: Past) -> None:
    past.append("a;")
    assert past.history.judge(everywhere({"tokens": "a;z;"})).duplicated == 1


def test_history_treats_a_corrupt_value_as_a_lost_write_and_a_stale_read(past: Past) -> None:
    past.put()
    damaged = value_of(KEY, 1)[:-1] + "!"
    assert past.history.judge(everywhere({KEY: damaged})).lost == 1
    assert not past.history.end_read(past.history.begin_read(KEY), damaged)


def test_history_counts_a_read_as_stale_if_it_misses_an_earlier_acknowledged_write(past: Past) -> None:
    past.put()
    past.put()
    assert not past.read(1)
    assert not past.read(0)
    assert past.read(2)
    assert (past.history.stale_reads, past.history.reads) == (2, 3)


def test_history_lets_reads_during_a_write_see_either_value_but_not_go_back(past: Past) -> None:
    past.put()
    write = past.history.begin_put(KEY)
    assert past.read(1)
    assert past.read(2)
    assert not past.read(1)
    past.history.acknowledge(write, None)
    assert past.history.stale_reads == 1


def test_history_lets_concurrent_writes_take_effect_in_either_order(past: Past) -> None:
    first, second = past.history.begin_put(KEY), past.history.begin_put(KEY)
    past.history.acknowledge(second, None)
    past.history.acknowledge(first, None)
    assert past.read(1)
    assert past.read(2)
    for version in (1, 2):
        assert past.history.judge(everywhere({KEY: value_of(KEY, version)})).lost == 0


def test_history_lets_a_read_miss_a_write_acknowledged_after_the_read_began(past: Past) -> None:
    past.put()
    write = past.history.begin_put(KEY)
    read = past.history.begin_read(KEY)
    past.history.acknowledge(write, None)
    assert past.history.end_read(read, value_of(KEY, 1))


def test_history_counts_a_read_of_a_value_that_was_never_written_as_stale(past: Past) -> None:
    past.put()
    assert not past.read(7)
    assert not past.history.end_read(past.history.begin_read(KEY), "anything")
    assert not past.history.end_read(past.history.begin_read(KEY), 1)
    assert past.history.stale_reads == 3


def test_judge_lets_a_write_with_an_unknown_outcome_apply_at_most_once(past: Past) -> None:
    past.put()
    past.history.give_up(past.history.begin_put(KEY))
    past.history.give_up(past.history.begin_append("tokens", "a;"))
    assert past.read(1)
    for version, tokens in ((1, ""), (2, "a;")):
        verdict = past.history.judge(everywhere({KEY: value_of(KEY, version), "tokens": tokens}))
        assert (verdict.lost, verdict.duplicated) == (0, 0)
    assert past.history.judge(everywhere({"tokens": "a;a;"})).duplicated == 1
    assert past.history.judge(everywhere({})).lost == 1
    assert (past.history.acknowledged, past.history.unknown) == (1, 2)


def test_judge_reports_a_rejected_write_that_took_effect(past: Past) -> None:
    past.put()
    past.history.refuse(past.history.begin_put(KEY))
    past.history.refuse(past.history.begin_append("tokens", "a;"))
    assert not past.read(2)
    verdict = past.history.judge(everywhere({KEY: value_of(KEY, 2), "tokens": "a;"}))
    assert (verdict.lost, verdict.duplicated) == (1, 1)
    assert past.history.judge(everywhere({KEY: value_of(KEY, 1)})).lost == 0


def test_history_counts_a_read_as_stale_if_the_write_that_it_saw_is_later_rejected(past: Past) -> None:
    write = past.history.begin_put(KEY)
    assert past.read(1)
    past.history.refuse(write)
    assert past.history.stale_reads == 1


def test_history_counts_a_wrong_write_result_as_a_stale_read(past: Past) -> None:
    past.history.acknowledge(past.history.begin_append("tokens", "a;"), "b;")
    past.history.acknowledge(past.history.begin_append("tokens", "aa;"), "a;b;")
    past.history.acknowledge(past.history.begin_put(KEY), "b;")
    assert past.history.stale_reads == 3


def test_judge_reports_unequal_replicas_even_if_no_write_is_lost(past: Past) -> None:
    past.put()
    past.history.give_up(past.history.begin_put(KEY))
    verdict = past.history.judge(everywhere({KEY: value_of(KEY, 1)}, n2={KEY: value_of(KEY, 2)}))
    assert (verdict.lost, verdict.duplicated, verdict.equal) == (0, 0, False)


def test_recovery_time_ends_at_the_first_acknowledged_write_that_began_after_the_kill(past: Past) -> None:
    under_way = past.history.begin_put(KEY)
    origin = past.now
    recovery = past.history.recovery(origin)
    past.history.acknowledge(under_way, None)  # Its response was in flight when the leader died.
    assert not recovery.done.is_set()
    past.put()
    assert recovery.done.is_set()
    assert recovery.seconds == past.now - origin


def test_value_of_returns_a_distinct_1_kib_value_for_each_key_and_version() -> None:
    values = {value_of(key, version) for key in (KEY, "user0002") for version in range(1, 3000)}
    assert len(values) == 2 * 2999
    assert {len(value.encode()) for value in values} == {1024}
    assert version_of(KEY, value_of(KEY, 2999)) == 2999
    assert version_of("user0002", value_of(KEY, 1)) is None


def test_load_keys_follow_a_zipfian_distribution() -> None:
    keys, generator = Keys(100), random.Random(1)
    drawn = Counter(keys.draw(generator) for _ in range(100_000))
    assert set(drawn) == set(keys.names)
    weights = [rank**-0.99 for rank in range(1, 101)]
    for rank in (0, 1, 9):
        assert drawn[keys.names[rank]] == pytest.approx(100_000 * weights[rank] / sum(weights), rel=0.1)


def test_percentile_uses_the_nearest_rank_method() -> None:
    assert percentile([], 50) is None
    assert percentile([1.0], 99) == 1.0
    assert percentile(list(range(1, 101)), 50) == 50
    assert percentile(list(range(1, 101)), 99) == 99


# -------------------------------------------------------------------- the load


class Shop:
    """An in-memory store for the load, optionally with one fault that the judge must detect."""

    threads: ThreadPoolExecutor

    def __init__(self, fault: str = "") -> None:
        self.state: dict[str, Any] = {}
        self.fault = fault
        self.calls = 0
        self.lock = threading.Lock()

    def propose_async(self, transition: Any, timeout: float) -> Future:
        return self.call(self.propose, transition)

    def read_async(self, query: Any, timeout: float) -> Future:
        return self.call(self.read, query)

    def sleep_async(self, delay: float) -> Future:
        return self.call(time.sleep, delay)

    def call(self, function: Callable[[Any], Any], argument: Any) -> Future:
        """Call a function in another thread; the future gets what it returns or raises."""
        future = Future()

        def work() -> None:
            try:
                result = function(argument)
            except RaftplugError as error:
                future.set_exception(error)
            else:
                future.set_result(result)

        self.threads.submit(work)
        return future

    def propose(self, transition: Any) -> Any:
        with self.lock:
            self.calls += 1
            key, value = transition["key"], transition["value"]
            if self.fault == "refuse" and self.calls % 10 == 0:
                raise Unavailable("no")
            if self.fault == "unknown" and self.calls % 10 == 0:
                raise OutcomeUnknown("perhaps")
            if self.fault == "failed":
                raise TransitionFailed("ValueError", "a bug")
            if transition["op"] == "put":
                if not (self.fault == "lose" and self.calls > 2000 and self.calls % 10 == 0):
                    self.state[key] = value
                return None
            twice = 2 if self.fault == "twice" else 1
            self.state[key] = self.state.get(key, "") + value * twice
            return self.state[key]

    def read(self, query: Any) -> Any:
        with self.lock:
            if self.fault == "stale" and query["key"] == Keys(100).names[0]:
                return value_of(query["key"], 1)
            return self.state.get(query["key"])


def run_load(shop: Shop, operations: int = 4000) -> History:
    history = History()
    with ThreadPoolExecutor(4) as shop.threads:
        run(Load(shop, history, Keys(100)), operations)
    return history


def run(load: Load, operations: int) -> None:
    assert len(list(load.insert())) == 100
    load.grow(4)
    while load.done() < operations and load.error is None:
        threading.Event().wait(0.005)
    load.stop()
    assert load.join(30)
    if load.error is not None:
        raise load.error


@pytest.mark.slow_cases
@pytest.mark.parametrize("fault", ["", "refuse", "unknown"])
def test_judge_finds_no_faults_in_a_load_on_a_correct_store(fault: str) -> None:
    shop = Shop(fault)
    history = run_load(shop)
    verdict = history.judge(everywhere(shop.state))
    assert (verdict.lost, verdict.duplicated, verdict.equal, history.stale_reads) == (0, 0, True, 0)
    assert history.reads > 1000
    assert history.acknowledged > 1000
    assert (history.refused > 0, history.unknown > 0) == (fault == "refuse", fault == "unknown")


def test_judge_detects_a_store_that_applies_appends_twice() -> None:
    shop = Shop("twice")
    assert run_load(shop).judge(everywhere(shop.state)).duplicated > 50


@pytest.mark.slow
def test_history_detects_a_store_that_returns_stale_values() -> None:
    shop = Shop("stale")
    assert run_load(shop).stale_reads > 0


def test_judge_detects_a_store_that_occasionally_loses_writes() -> None:
    shop = Shop("lose")
    history = run_load(shop)
    assert history.judge(everywhere(shop.state)).lost + history.stale_reads > 0


def test_load_stops_and_exposes_an_unexpected_error() -> None:
    with pytest.raises(TransitionFailed, match="a bug"):
        run_load(Shop("failed"))


# ------------------------------------------------------------ the real command

PATIENCE_S = 100.0
MARK = "RAFTPLUG_DEMO_TEST"


class Demo:
    """A `raftplug demo` process with a private TMPDIR, and an environment variable that marks its descendants."""

    def __init__(self, tmp_path: Path) -> None:
        self._tmp = tmp_path / "t"
        self._tmp.mkdir()
        self._errors = tmp_path / "stderr"
        self._mark = f"{MARK}={os.urandom(8).hex()}"
        self.process: subprocess.Popen[str] | None = None

    def start(self, *arguments: str) -> None:
        name, mark = self._mark.split("=")
        with self._errors.open("wb") as errors:
            self.process = subprocess.Popen(
                [sys.executable, "-m", "raftplug", "demo", "--json", *arguments],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=errors,
                text=True,
                env={**os.environ, "TMPDIR": str(self._tmp), name: mark},
            )

    def end(self) -> tuple[int, str, str]:
        """Wait for the demo to exit, and return its exit code, stdout and stderr."""
        assert self.process is not None
        out, _ = self.process.communicate(timeout=PATIENCE_S)
        return self.process.returncode, out, self.errors()

    def errors(self) -> str:
        return self._errors.read_text()

    def run(self, *arguments: str) -> dict[str, Any]:
        """Run the demo to completion, and return the JSON object that it printed."""
        self.start(*arguments)
        code, out, errors = self.end()
        assert code == 0, f"{out}{errors}"
        assert out.count("\n") == 1
        result: dict[str, Any] = json.loads(out)
        return result

    def wait_for(self, pattern: str) -> None:
        """Wait for a line of progress."""
        assert self.process is not None
        process = self.process
        wait_until(lambda: re.search(pattern, self.errors()) or process.poll() is not None, pattern)
        assert re.search(pattern, self.errors()), self.errors()

    def processes(self) -> list[int]:
        """The pids of the demo and of all its descendants that are still alive."""
        found = []
        for entry in Path("/proc").iterdir():
            try:
                ours = entry.name.isdecimal() and self._mark.encode() in (entry / "environ").read_bytes()
                if ours and "(zombie)" not in (entry / "status").read_text():
                    found.append(int(entry.name))
            except OSError:
                continue  # It has just ended.
        return found

    def files(self) -> list[str]:
        return sorted(str(path.relative_to(self._tmp)) for path in self._tmp.rglob("*"))


@pytest.fixture
def demo(tmp_path: Path) -> Iterator[Demo]:
    demo = Demo(tmp_path)
    yield demo
    for pid in demo.processes():  # Only after a failure.
        os.kill(pid, signal.SIGKILL)
    if demo.process is not None and demo.process.stdout is not None:
        demo.process.wait()
        demo.process.stdout.close()


FIELDS = (
    "nodes core server embedded acknowledged lost duplicated reads stale_reads leader_kills server_kills failover_ms "
    "under_way throughput_per_s latency_ms replicas_equal"
)


@pytest.mark.timeout(180)
def test_demo_loses_no_writes_and_leaves_no_processes_or_files(demo: Demo) -> None:
    """This run uses the core of this process.  The test with an external Redis covers the Python core."""
    result = demo.run("--seconds", "6")
    assert " ".join(result) == FIELDS
    assert (result["lost"], result["duplicated"], result["stale_reads"], result["replicas_equal"]) == (0, 0, 0, True)
    assert (result["nodes"], result["core"], result["embedded"]) == (3, core.name, True)
    assert (result["leader_kills"], result["server_kills"]) == (1, 1)
    assert re.fullmatch(r"(valkey|redis|fakeredis) [0-9.]+", result["server"])
    assert result["acknowledged"] > 1000
    assert result["reads"] > 1000
    assert result["throughput_per_s"] > 0
    assert [value > 0 for value in result["failover_ms"]] == [True]
    assert 0 < result["latency_ms"]["p50"] <= result["latency_ms"]["p99"]
    assert (demo.processes(), demo.files()) == ([], [])


@pytest.mark.timeout(180)
@pytest.mark.parametrize(
    ("number", "moment", "code"),
    [
        (signal.SIGINT, "three nodes", 130),
        (signal.SIGINT, "killing .* with SIGKILL", 130),
        (signal.SIGTERM, "YCSB-A", 143),
    ],
)
@pytest.mark.slow
def test_demo_leaves_no_processes_or_files_after_sigint_or_sigterm(
    demo: Demo, number: int, moment: str, code: int
) -> None:
    demo.start("--seconds", "12")
    demo.wait_for(moment)
    assert demo.process is not None
    demo.process.send_signal(number)
    returned, out, errors = demo.end()
    assert (returned, out) == (code, "")
    assert "Traceback" not in errors
    assert (demo.processes(), demo.files()) == ([], [])


@pytest.mark.parametrize("machines", [{}, {"kv": Adder}], ids=["no kv machine", "another kv machine"])
def test_without_raftplug_kv_the_demo_says_what_to_install(
    machines: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    class Plugin:
        @hookimpl
        def raftplug_state_machines(self) -> dict[str, Any]:
            return machines

    plugins = Plugins()
    plugins.register(Plugin())
    monkeypatch.setattr(workload, "default", lambda: plugins)
    with pytest.raises(UnknownMachine, match=r"; the demo needs the kv plugin: pip install ./plugins/raftplug-kv$"):
        workload.find_workload()


@pytest.mark.slow
def test_demo_exits_on_a_sigint_that_arrives_during_a_destructor() -> None:
    """Python ignores an exception raised in a destructor, so the signal handler cannot rely on one."""
    interrupted = """if True:
        import signal
        from raftplug.cli import main
        from raftplug.cli.commands.demo.stage import Stage

        class Closed:
            def __del__(self):
                signal.raise_signal(signal.SIGINT)
                sum(range(100))

        def open_stage(stage):
            Closed()
            stage.wait(lambda: False, 5.0, "no signal")

        Stage.open = open_stage
        main(["demo"])
    """
    ended = subprocess.run([sys.executable, "-c", interrupted], capture_output=True, text=True, check=False)
    assert (ended.returncode, ended.stderr) == (130, "")


@pytest.mark.timeout(180)
@pytest.mark.slow
def test_demo_with_web_option_serves_the_cluster_status_page(demo: Demo) -> None:
    demo.start("--seconds", "12", "--web")
    demo.wait_for("YCSB-A")
    found = re.search(r"the page of the cluster: (http://127\.0\.0\.1:[0-9]+/)", demo.errors())
    assert found is not None
    with urllib.request.urlopen(found[1], timeout=30) as page:
        assert b"<title>raftplug</title>" in page.read()
    with urllib.request.urlopen(f"{found[1]}status", timeout=30) as status:
        assert [node["id"] for node in json.load(status)["nodes"]] == ["n1", "n2", "n3"]
    assert demo.process is not None
    demo.process.send_signal(signal.SIGINT)
    assert demo.end()[0] == 130
    assert (demo.processes(), demo.files()) == ([], [])


@pytest.mark.timeout(180)
@pytest.mark.slow
def test_demo_processes_and_files_disappear_after_sigkill(demo: Demo) -> None:
    demo.start("--seconds", "12")
    demo.wait_for("YCSB-A")
    assert demo.process is not None
    demo.process.kill()
    demo.end()
    wait_until(lambda: not demo.processes() and not demo.files(), "nothing is left")


@pytest.mark.timeout(180)
@pytest.mark.slow
def test_demo_on_an_external_redis_does_not_kill_it_or_touch_other_keys(demo: Demo) -> None:
    with EmbeddedServer() as server:
        store = redis_py.Redis.from_url(server.url)
        store.set("mine", "1")
        store.xadd("raftplug:directory", {"r": "another cluster's"})
        pid = server.pid
        result = demo.run("--seconds", "5", "--redis", server.url, "--core", "python")
        assert (result["embedded"], result["server_kills"]) == (False, 0)
        # fakeredis identifies itself as Redis.
        assert result["server"].startswith("redis " if "fakeredis" in server.version else server.version)
        assert result["core"] == "python"
        assert (result["lost"], result["duplicated"], result["stale_reads"], result["replicas_equal"]) == (
            0,
            0,
            0,
            True,
        )
        assert server.pid == pid
        assert sorted(store.keys()) == [b"mine", b"raftplug:directory"]
        assert (store.get("mine"), store.xlen("raftplug:directory")) == (b"1", 1)
        store.close()
    assert (demo.processes(), demo.files()) == ([], [])


@pytest.mark.timeout(180)
@pytest.mark.slow
def test_interrupted_demo_deletes_its_redis_keys_including_those_of_a_killed_node(demo: Demo) -> None:
    with EmbeddedServer() as server:
        demo.start("--seconds", "12", "--redis", server.url)
        demo.wait_for("failover: writes resumed")
        assert demo.process is not None
        demo.process.send_signal(signal.SIGINT)
        assert demo.end()[0] == 130
        with redis_py.Redis.from_url(server.url) as store:
            assert store.keys() == []
    assert (demo.processes(), demo.files()) == ([], [])


@pytest.mark.parametrize(
    ("arguments", "code", "text"),
    [
        (("--seconds", "1"), 2, "--seconds must be from 5 to 86400"),
        (("--seconds", "nan"), 2, "not a duration"),
        (("--core", "rust"), 2, "rust"),
        (("--redis", "nats://127.0.0.1"), 2, "nats"),
        (("--redis", "redis://127.0.0.1:{port}"), 1, "connection refused"),
    ],
)
@pytest.mark.slow
def test_demo_rejects_invalid_options_with_a_one_line_error(
    demo: Demo, arguments: tuple[str, ...], code: int, text: str
) -> None:
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))  # Reserve the port without listening, so that connections are refused.
        demo.start(*(argument.format(port=unused.getsockname()[1]) for argument in arguments))
        returned, out, errors = demo.end()
    assert (returned, out) == (code, "")
    assert re.fullmatch(rf"Error: .*{re.escape(text)}.*\n", errors)
    assert (demo.processes(), demo.files()) == ([], [])


@pytest.mark.slow
@pytest.mark.timeout(180)
def test_demo_loses_no_writes_when_one_of_two_redis_servers_is_killed(demo: Demo) -> None:
    result = demo.run("--seconds", "5", "--servers", "2")
    assert (result["lost"], result["replicas_equal"], result["server_loss_ms"] > 0) == (0, True, True)
    assert (demo.processes(), demo.files()) == ([], [])
