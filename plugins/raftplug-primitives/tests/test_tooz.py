"""Tests for the tooz driver on three nodes: tooz's own test suite, and cases that it does not cover."""

from __future__ import annotations

import contextvars
import gc
import unittest
from collections.abc import Iterator
from concurrent.futures import Executor, Future
from importlib.util import find_spec
from pathlib import Path

import pytest
from raftplug_primitives import Primitives
from tooz import ToozError
from tooz.coordination import get_coordinator

from raftplug import Node
from raftplug.transport.embedded_server import EmbeddedServer
from support.extras import import_large
from support.ports import redirect_port_one

CASES = ("test_coordination.TestAPI", "test_partitioner.TestPartitioner")
SKIPPED = {
    "test_coordination.TestAPI.test_watch_join_group_disappear": "it calls a method that only three other drivers have",
}
IDS = ("n1", "n2", "n3")


@pytest.fixture(scope="module")
def url(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The tooz URL of a three-node group.  It uses a real server, because tooz's tests start processes."""
    path: Path = tmp_path_factory.mktemp("tooz")
    with EmbeddedServer() as server:
        nodes = [
            Node(id, peers=IDS, url=server.url, data_dir=path / id, bootstrap=True, groups={"locks": Primitives()})
            for id in IDS
        ]
        for node in nodes:
            node.start()
        yield f"raftplug+{server.url}?group=locks"
        gc.collect()  # The tests leave coordinators open.
        for node in nodes:
            node.stop()


def load(name: str) -> unittest.TestSuite:
    return unittest.defaultTestLoader.loadTestsFromName(f"tooz.tests.{name}")


def own_tests() -> list[str]:
    """List tooz's tests.  If testtools is missing, return the class names instead, which then fail."""
    if not find_spec("testtools"):
        return list(CASES)
    return [f"{case}.{test._testMethodName}" for case in CASES for test in load(case)]


@pytest.mark.process
@pytest.mark.parametrize("name", own_tests())
@pytest.mark.slow
def test_driver_passes_the_upstream_tooz_test(name: str, url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    import_large("testtools")
    monkeypatch.setenv("TOOZ_TEST_URL", url)
    redirect_port_one(monkeypatch)
    result = unittest.TestResult()
    load(name).run(result)
    assert result.testsRun == 1
    for _, text in (*result.errors, *result.failures):
        pytest.fail(text, pytrace=False)
    assert bool(result.skipped) == (name in SKIPPED), result.skipped
    if result.skipped:
        pytest.skip(SKIPPED[name])


def test_manuals_tooz_example_runs(url: str) -> None:
    text = (Path(__file__).parents[3] / "docs/details/locks/primitives.inc").read_text()
    lines = next(block for block in text.split("```") if block.startswith("python\nfrom tooz"))
    written: list[str] = []
    exec(lines[7:].replace("raftplug+redis://localhost:6379?group=primitives", url), {"write": written.append})  # noqa: S102
    assert written == ["the report"]


def test_coordinator_stop_releases_its_locks_and_leadership(url: str) -> None:
    first, second = get_coordinator(url, b"1"), get_coordinator(url, b"2")
    first.start()
    second.start()
    lock = first.get_lock(b"stop")
    assert lock.acquire() and lock.is_still_owner()
    for each in (first, second):
        each.watch_elected_as_leader(b"stop", lambda event: event.member_id)
    assert [first.run_watchers(), second.run_watchers()] == [[b"1"], []]
    first.stop()
    assert not lock.is_still_owner() and not lock.release()
    assert second.get_lock(b"stop").acquire(blocking=False)
    assert second.run_watchers() == [b"2"]
    second.stop()


@pytest.fixture
def shared(virtual, monkeypatch):
    """A tooz lock on the virtual clock."""
    coordinator = get_coordinator(f"raftplug+{virtual.url}?timeout=3", "member")
    monkeypatch.setattr(f"{type(coordinator).__module__}.ThreadPoolExecutor", lambda *_: AtOnce())
    coordinator.start()
    yield coordinator.get_lock("shared")
    coordinator.stop()


def test_tooz_lock_is_free_once_other_threads_have_released_each_acquisition(virtual, shared) -> None:
    assert shared.acquire() and shared.break_()
    virtual.sleep(2)
    assert shared.acquire(shared=True) and shared.acquire(shared=True)
    assert virtual.spawn(shared.is_still_owner).result()
    assert [virtual.spawn(shared.release).result() for _ in range(4)] == [False, True, True, False]
    assert not shared.break_()


def test_thread_whose_tooz_lock_was_lost_or_refused_leaves_the_holder_alone(virtual, shared) -> None:
    assert shared.acquire() and shared.break_() and virtual.spawn(shared.acquire).result()
    assert not shared.release() and not shared.release()
    assert not virtual.spawn(lambda: shared.acquire(blocking=False) or shared.release()).result()
    assert virtual.spawn(shared.release).result()


def test_refused_job_does_not_keep_its_pool_thread_from_releasing_a_tooz_lock_for_another(virtual, shared) -> None:
    assert virtual.spawn(shared.acquire).result()
    assert not contextvars.copy_context().run(shared.acquire, blocking=False)  # As in `asyncio.to_thread`.
    assert contextvars.copy_context().run(shared.release)


class AtOnce(Executor):
    """Runs the driver's requests in the caller's thread, which is on the virtual clock."""

    def submit(self, function, *arguments):
        future = Future()
        future.set_result(function(*arguments))
        return future


@pytest.mark.slow
def test_member_without_heartbeats_loses_membership_and_leadership_but_keeps_its_locks(virtual, monkeypatch) -> None:
    url = f"raftplug+{virtual.url}"
    late, other = get_coordinator(f"{url}?timeout=4", "late"), get_coordinator(url, "other")
    monkeypatch.setattr(f"{type(late).__module__}.ThreadPoolExecutor", lambda *_: AtOnce())
    late.start()
    other.start()
    lock = late.get_lock("late")
    late.join_group_create("late", {"v": 1})
    late.update_capabilities("late", {"v": 2}).get()
    late.watch_elected_as_leader("late", lambda event: event.member_id)
    assert late.run_watchers() == [b"late"] and lock.acquire()
    virtual.sleep(3)
    assert other.get_members("late").get() == {b"late"}
    virtual.sleep(2)
    assert other.get_members("late").get() == set() and other.get_leader("late").get() is None
    assert lock.is_still_owner() and not other.get_lock("late").acquire(blocking=False)
    assert late.heartbeat() == 2
    assert other.get_member_capabilities("late", "late").get() == {"v": 2}  # It has rejoined.
    assert late.run_watchers() == [b"late"]
    late.stop()
    other.stop()


@pytest.mark.slow
def test_invalid_arguments_raise_tooz_error(url: str) -> None:
    for timeout in ("soon", "0.5"):
        with pytest.raises(ToozError, match=f"timeout must be 1 to 86,400 seconds, not '{timeout}'"):
            get_coordinator(f"{url}&timeout={timeout}", b"m")
    with pytest.raises(ToozError, match="text in UTF-8"):
        get_coordinator(url, b"\xff")
    coordinator = get_coordinator(url, b"m")
    with pytest.raises(ToozError, match="not started"):
        coordinator.get_groups()
