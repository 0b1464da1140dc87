"""Unit tests for `Scrubber`: when a scrub is due, how it handles each check's outcome, and how fast it reads."""

from collections import deque
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from raftplug.errors import Corrupt, Unavailable
from raftplug.node import scrubber
from raftplug.storage.scrub import read_scrub_time, write_scrub_time

HOUR_S = 3600
DAY_S = 24 * HOUR_S
STAGGER_S = 300
BEGIN_S = 1000 * DAY_S


def replica(has_snapshot=True, verifies_files=False):
    driver = Mock()
    driver.snapshots.current = object() if has_snapshot else None
    driver.applier.abilities.verifies_files = verifies_files
    return driver


def failing(error):
    yield 0
    raise error


class Scrubbing:
    """A `Scrubber` of node n1, with stubs for its clock, its loop, its reader thread and the checks."""

    def __init__(self, path, monkeypatch, last_s=None, interval_s=DAY_S):
        self.path = str(path)
        self.now_s = 0
        self.pauses = []
        self.drivers = {}
        self.is_stopping = False
        self.refuses_jobs = False
        self.checked = []
        self.checks = {}
        self._calls = deque()
        monkeypatch.setattr(scrubber, "check_journal", lambda storage, report: self._check("journal"))
        monkeypatch.setattr(scrubber, "check_snapshot", lambda storage, group, snapshot: self._check(group))
        if last_s is not None:
            write_scrub_time(self.path, 1000 * (BEGIN_S + last_s))
        self.scrubber = scrubber.Scrubber(
            Mock(path=self.path, identity=SimpleNamespace(node="n1", names_digest=b"")),
            self.drivers,
            interval_ms=1000 * interval_s,
            clock=self,
            executor=self._execute,
            call=lambda driver, function, *arguments: self._calls.append((function, arguments)),
            is_stopping=lambda: self.is_stopping,
        )

    def monotonic(self):
        return self.now_s

    def wall_ms(self):
        return int(1000 * (BEGIN_S + self.now_s))

    def sleep(self, seconds):
        self.pauses.append(seconds)
        self.now_s += seconds

    def _check(self, name):
        self.checked.append(name)
        yield from self.checks.pop(name, ())

    def _execute(self, job, done):
        if self.refuses_jobs:
            raise Unavailable("no thread")
        try:
            job()
        except Exception as error:
            done(error)
        else:
            done(None)

    def at(self, seconds, peers=()):
        """Tick at this many seconds after startup, and return what was checked."""
        self.now_s, self.checked = seconds, []
        self.scrubber.tick(peers)
        self.run()
        return self.checked

    def run(self):
        while self._calls:
            function, arguments = self._calls.popleft()
            function(*arguments)

    def has_recorded(self):
        return read_scrub_time(self.path) is not None


@pytest.fixture
def node(tmp_path, monkeypatch):
    return Scrubbing(tmp_path, monkeypatch)


# -- when --------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("options", "peers", "due_s"),
    [
        pytest.param({}, (), STAGGER_S, id="never scrubbed"),
        pytest.param({}, ("n0", "n2"), 2 * STAGGER_S, id="after the nodes of lower rank"),
        pytest.param({"interval_s": 60}, (), 30, id="a short interval"),
        pytest.param({"last_s": 0}, (), DAY_S, id="the next slot"),
        pytest.param({"last_s": -HOUR_S}, (), DAY_S, id="not the slot just after a late scrub"),
        pytest.param({"last_s": STAGGER_S}, (), DAY_S, id="scrubbed at this moment"),
        pytest.param({"last_s": -DAY_S // 2}, ("n0", "n2"), 8 * HOUR_S, id="the slot of its rank"),
        pytest.param({"last_s": 9 * DAY_S}, (), STAGGER_S, id="a time from a wrong clock"),
    ],
)
def test_a_scrub_begins_when_it_is_due_and_not_before(tmp_path, monkeypatch, options, peers, due_s):
    node = Scrubbing(tmp_path, monkeypatch, **options)
    assert not node.at(min(STAGGER_S, due_s - 1), peers)
    assert not node.at(due_s - 1, peers)
    assert node.at(due_s, peers) == ["journal"]
    assert read_scrub_time(node.path) == node.wall_ms()


def test_the_interval_zero_disables_scrubs(tmp_path, monkeypatch):
    assert not Scrubbing(tmp_path, monkeypatch, interval_s=0).at(DAY_S)


@pytest.mark.parametrize("obstacle", ["journal", "a", "thread"])
def test_an_incomplete_scrub_is_not_recorded_and_is_repeated_after_an_hour(node, obstacle):
    node.drivers["a"] = replica()
    node.checks[obstacle] = failing(MemoryError())
    node.refuses_jobs = obstacle == "thread"
    node.at(STAGGER_S)
    assert not node.has_recorded()
    node.drivers["a"].snapshots.report_damage.assert_not_called()
    node.refuses_jobs = False
    assert not node.at(STAGGER_S + HOUR_S - 1)
    assert node.at(STAGGER_S + HOUR_S) == ["journal", "a"]
    assert node.has_recorded()


# -- groups ------------------------------------------------------------------------------------------------------------


def test_corrupt_snapshot_is_reported_to_its_replica_and_the_scrub_continues(node):
    node.drivers.update(a=replica(), b=replica(has_snapshot=False), c=replica())
    node.checks["a"] = failing(Corrupt("a flipped bit"))
    assert node.at(STAGGER_S) == ["journal", "a", "c"]
    snapshots = node.drivers["a"].snapshots
    snapshots.report_damage.assert_called_once_with(snapshots.current, "a flipped bit")
    node.drivers["c"].snapshots.report_damage.assert_not_called()
    assert node.has_recorded()


@pytest.mark.parametrize("during", ["journal", "a"])
def test_scrub_completes_although_a_group_is_removed_during_it(node, during):
    def removing():
        del node.drivers["a"]
        yield from failing(Corrupt("its pieces are gone")) if during == "a" else ()

    node.drivers["a"] = replica(verifies_files=True)
    node.checks[during] = removing()
    node.at(STAGGER_S)
    assert node.has_recorded()


def verdict_of(driver):
    """Return the function with which a replica ends the check of its machine's files."""
    _rate, on_checked = driver.file_check.scrub.call_args.args
    return on_checked


@pytest.mark.parametrize("has_verdict", [True, False])
def test_scrub_waits_for_the_check_of_a_state_machines_files(node, has_verdict):
    node.drivers["a"] = replica(verifies_files=True)
    node.at(STAGGER_S)
    assert not node.at(2 * DAY_S)
    assert node.scrubber.is_running()
    verdict_of(node.drivers["a"])(has_verdict)
    node.run()
    assert not node.scrubber.is_running()
    assert node.has_recorded() is has_verdict


def test_scrub_ignores_a_check_result_that_arrives_after_its_group_was_removed(node):
    node.drivers.update(a=replica(verifies_files=True), b=replica(verifies_files=True))
    node.at(STAGGER_S)
    late = verdict_of(node.drivers.pop("a"))
    assert node.at(STAGGER_S + 1) == ["b"]
    late(True)
    node.run()
    assert node.scrubber.is_running()


# -- reading -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("error", [None, Corrupt("the storage is closed"), OSError("the file is closed")])
def test_a_node_that_stops_ends_its_scrub_and_reports_nothing(node, caplog, error):
    def stopping():
        node.is_stopping = True
        yield from failing(error) if error else [1 << 20] * 9

    node.drivers.update(a=replica(), b=replica())
    node.checks["a"] = stopping()
    assert node.at(STAGGER_S) == ["journal", "a"]
    assert sum(node.pauses) <= (1 << 20) / scrubber.BYTES_PER_S
    node.drivers["a"].snapshots.report_damage.assert_not_called()
    assert not node.has_recorded()
    assert not caplog.text


def test_scrub_rate_limiter_pauses_once_for_several_small_reads(node):
    node.checks["journal"] = [16 << 10] * 9
    node.at(STAGGER_S)
    assert [pause * scrubber.BYTES_PER_S for pause in node.pauses] == [64 << 10, 64 << 10, 16 << 10]


@pytest.mark.parametrize(("read_s", "pause_s"), [(0.001, 0.009), (1, 0.05)])
def test_scrub_pauses_longer_after_a_slow_disk_read_up_to_a_limit(node, read_s, pause_s):
    def slow():
        node.now_s += read_s
        yield 0

    node.checks["journal"] = slow()
    node.at(STAGGER_S)
    assert sum(node.pauses) == pytest.approx(pause_s)
