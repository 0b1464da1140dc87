"""Weakens each line that has changed since a commit, and prints what no test notices.  Run it at the top of the tree.

    python tests/proof/guards.py HEAD~5
    python tests/proof/guards.py HEAD~5 src/raftplug/replica --minutes 10
    python tests/proof/guards.py HEAD~5 src/raftplug/replica -- tests/replica -m ''    # after `--`: for pytest

A mutant fixes a condition to true or false, drops an operand of `and`, `or`, `min` or `max`, moves a bound by one,
compares only a part of a tuple, or drops a statement such as a call or the assignment of an attribute.  Files and
functions that have only moved are left alone.  Mutants exist only in functions of `.py` files, on the Python core, and
not in programs that a test starts.

First, a *survey* runs the default tests to learn which of them reach each mutant.  It takes at most half of the time
left.  Then each mutant's tests run in a forked process, quickest first, in rounds of growing length, until one fails.

Repeat the command to resume after the time ran out, or to try new tests on the survivors.  A mutant stays killed until
its function changes, or the file `--record` is deleted.

A survivor needs a test unless it is an equivalent mutant.  Only a person can tell, so survivors do not fail the run.
"""

from __future__ import annotations

import argparse
import json
import os
import resource
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter, defaultdict
from contextlib import suppress
from enum import StrEnum
from itertools import accumulate, zip_longest
from multiprocessing import get_context
from multiprocessing.connection import Connection
from pathlib import Path
from typing import NamedTuple

import pytest

from guard_mutants import Switches, changed_lines, digest, git

SELECTION = ["-m", "not (slow or server or process)", "-k", "not cython"]
MOST_BYTES = 4 << 30  # Limits memory and file size: a mutant may lack the bound that a test probes.
FIRST_ROUND_S = 0.125  # For the tests of one mutant.


class Status(StrEnum):
    KILLED = "killed"  # A test failed, or exceeded its limit of CPU time.
    STALLED = "stalled"  # A test waited for too long, which a busy machine may cause too.
    SURVIVED = "survived"
    UNREACHED = "unreached"  # It makes a difference in no surveyed test.
    UNFINISHED = "unfinished"  # The time ran out after some of its tests.
    NOT_RUN = "not run"


class Result(NamedTuple):
    """One run of one test."""

    status: Status
    cpu_s: float = 0
    wall_s: float = 0
    reached: tuple[str, ...] = ()


class Search:
    """A pytest plugin that runs the collected tests on the mutants, and keeps what it learns in the file `record`."""

    def __init__(self, switches: Switches, record: Path, deadline: float, changed_files: set[str]) -> None:
        self._switches = switches
        self._record = record
        self._deadline = deadline
        self._changed_files = changed_files
        self._items: dict[str, pytest.Item] = {}  # A test's name here ends with its file's digest, so edits count.
        self._tests_of: dict[str, list[str]] = defaultdict(list)  # By mutant, the quickest first.
        self._has_failed = False

        saved = json.loads(record.read_text()) if record.exists() else {}
        self._killers: dict[str, str] = saved.get("killers", {})
        self._passed: dict[str, list[str]] = defaultdict(list, saved.get("passed", {}))
        self._stalled: set[str] = set()
        self._keys = [mutant.key for mutant in switches.mutants]
        self._surveyed: dict[str, Result] = {}
        if set(self._keys) <= set(saved.get("keys", ())):
            self._surveyed = {test: Result(*fields) for test, fields in saved["surveyed"].items()}

    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        if session.testsfailed:
            raise session.Interrupted("some tests cannot be collected")
        versions = {path: digest(path.read_bytes()) for path in {item.path for item in session.items}}
        self._items = {f"{item.nodeid} {versions[item.path]}": item for item in session.items}
        try:
            while True:
                self._survey()
                self._run_mutants()
                if self._is_survey_complete() or time.monotonic() >= self._deadline:
                    break
        finally:
            self._save()
            self._report()
        return True

    def pytest_report_teststatus(self, report: pytest.TestReport) -> tuple[str, str, str]:
        self._has_failed |= report.failed
        return "", "", ""  # pytest prints nothing.

    def _survey(self) -> None:
        deadline = (time.monotonic() + self._deadline) / 2
        files = defaultdict(list)
        for test in self._items:
            if test not in self._surveyed:
                files[test.partition("::")[0]].append(test)
        # The tests that have changed with the code are the likeliest to reach it.
        for file in sorted(files, key=lambda file: file not in self._changed_files):
            tests = files[file]
            while tests and time.monotonic() < deadline:
                self._surveyed |= self._run(None, tests, deadline)
                tests = [test for test in tests if test not in self._surveyed]
        self._save()
        self._tests_of.clear()
        for test in sorted(self._items.keys() & self._surveyed.keys(), key=self._cost_s):
            for key in self._surveyed[test].reached:
                self._tests_of[key].append(test)

    def _is_survey_complete(self) -> bool:
        return self._items.keys() <= self._surveyed.keys()

    def _cost_s(self, test: str) -> float:
        """Waiting counts for less than computing, since on a busy machine every test waits."""
        result = self._surveyed[test]
        return result.cpu_s + result.wall_s / 10

    def _run_mutants(self) -> None:
        round_s = FIRST_ROUND_S
        while keys := [key for key in self._keys if self._untried(key)]:
            for key in keys:
                if time.monotonic() >= self._deadline:
                    return
                tests = self._untried(key)
                count = sum(total_s <= round_s for total_s in accumulate(map(self._cost_s, tests)))
                if count:
                    self._try(key, tests[:count])
            self._save()
            round_s *= 2

    def _try(self, key: str, tests: list[str]) -> None:
        for test, result in self._run(key, tests, self._deadline).items():
            if result.status == Status.SURVIVED:
                self._passed[key].append(test)
            elif result.status == Status.STALLED:
                self._stalled.add(key)
            elif test in self._killers.values() or self._passes_alone(test):
                self._killers[key] = test

    def _passes_alone(self, test: str) -> bool:
        """A test that depends on those before it would seem to kill every mutant."""
        results = self._run(None, [test], self._deadline)
        self._surveyed |= results
        return test in results and results[test].status == Status.SURVIVED

    def _untried(self, key: str) -> list[str]:
        if key in self._killers or key in self._stalled:
            return []
        passed = set(self._passed[key])
        return [test for test in self._tests_of[key] if test not in passed and self._surveyed[test].reached]

    def _status(self, key: str) -> Status:
        if key in self._killers:
            return Status.KILLED
        if key in self._stalled:
            return Status.STALLED
        if self._untried(key) or not self._is_survey_complete():
            return Status.UNFINISHED if self._passed[key] else Status.NOT_RUN
        return Status.SURVIVED if self._passed[key] else Status.UNREACHED

    def _run(self, key: str | None, tests: list[str], deadline: float) -> dict[str, Result]:
        """Run tests on one mutant, or on none, until one fails or the time is up."""
        context = get_context("fork")
        reader, writer = context.Pipe(duplex=False)
        child = context.Process(target=self._run_in_child, args=(key, tests, writer))
        child.start()
        writer.close()
        results = {}
        try:
            for test in tests:
                left_s = deadline - time.monotonic()
                limit_s = 20 + 5 * self._surveyed[test].wall_s if key else left_s
                if not reader.poll(min(limit_s, left_s)):
                    if limit_s < left_s:
                        results[test] = Result(Status.STALLED)
                    break
                try:
                    results[test] = reader.recv()
                except EOFError:
                    results[test] = Result(Status.KILLED)
                if results[test].status == Status.KILLED:
                    break
        finally:
            child.kill()
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(child.pid, signal.SIGKILL)  # What its tests have started.
            child.join()
            reader.close()
        return results

    def _run_in_child(self, key: str | None, tests: list[str], writer: Connection) -> None:
        os.setpgid(0, 0)  # Not a new session, which Linux may schedule without regard to `nice`.
        for limit in (resource.RLIMIT_DATA, resource.RLIMIT_FSIZE):
            with suppress(ValueError):  # The limit is lower already.
                resource.setrlimit(limit, (MOST_BYTES, MOST_BYTES))
        self._switches.active = key
        for test, following in zip_longest(tests, tests[1:]):
            if key:
                signal.setitimer(signal.ITIMER_PROF, 2 + 3 * self._surveyed[test].cpu_s)  # Ends the process.
            self._switches.reached.clear()
            cpu_s, wall_s = time.process_time(), time.monotonic()
            item = self._items[test]
            item.config.hook.pytest_runtest_protocol(item=item, nextitem=self._items.get(following))
            if self._has_failed:
                writer.send(Result(Status.KILLED))
                return
            cpu_s, wall_s = time.process_time() - cpu_s, time.monotonic() - wall_s
            writer.send(Result(Status.SURVIVED, cpu_s, wall_s, tuple(self._switches.reached)))

    def _save(self) -> None:
        surveyed = {test: result for test, result in self._surveyed.items() if result.status == Status.SURVIVED}
        saved = {"keys": self._keys, "surveyed": surveyed, "killers": self._killers, "passed": self._passed}
        self._record.parent.mkdir(parents=True, exist_ok=True)
        draft = self._record.with_suffix(".new")
        draft.write_text(json.dumps(saved))
        draft.replace(self._record)

    def _report(self) -> None:
        for mutant in self._switches.mutants:
            if (status := self._status(mutant.key)) != Status.KILLED:
                passed, left = len(self._passed[mutant.key]), len(self._untried(mutant.key))
                print(f"{status}: {mutant} ({passed} of {passed + left} tests)")
        missed: Counter[str] = Counter()
        for test, item in self._items.items():
            if test not in self._surveyed:
                missed[test.partition("::")[0]] += 1
            elif self._surveyed[test].status != Status.SURVIVED:
                print(f"left out, since it fails without a mutant: {item.nodeid}")
        for file, count in missed.items():
            print(f"not surveyed: {count} tests of {file}")
        counts = Counter(map(self._status, self._keys))
        print(f"{len(self._keys)} mutants:", ", ".join(f"{counts[each]} {each}" for each in Status if counts[each]))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("commit", help="the working tree is compared with this one")
    parser.add_argument("paths", nargs="*", help="mutate only these files and folders")
    parser.add_argument("--minutes", type=float, default=60, help="the time budget (default: %(default)s)")
    parser.add_argument("--record", type=Path, default="build/guards.json", help="the results (default: %(default)s)")
    split = [*sys.argv, "--"].index("--")
    arguments = parser.parse_intermixed_args(sys.argv[1:split])
    deadline = time.monotonic() + 60 * arguments.minutes
    for path in ("src", *arguments.paths):
        if not Path(path).exists():
            parser.error(f"{path} does not exist in {Path.cwd()}")
    try:
        switches = Switches(changed_lines(arguments.commit, arguments.paths))
    except subprocess.CalledProcessError as error:
        return error.returncode  # git has said why.
    if not switches.mutants:
        print(f"nothing to mutate has changed since {arguments.commit}")
        return 0

    os.environ["RAFTPLUG_CORE"] = "python"
    sys.path[:0] = [str(path.resolve()) for path in (Path("src"), *Path().glob("plugins/*/src"))]
    sys.meta_path.insert(0, switches)
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # So the child is ended, and the record saved.
    changed_files = git("diff", "--name-only", arguments.commit) + git("ls-files", "--others", "--exclude-standard")
    search = Search(switches, arguments.record, deadline, set(changed_files.splitlines()))
    with tempfile.TemporaryDirectory(prefix="guards-") as scratch:
        options = ["-qq", "--tb=native", "-p", "no:cacheprovider", f"--basetemp={scratch}/tests", *SELECTION]
        return pytest.main([*options, *sys.argv[split + 1 :]], plugins=[search])


if __name__ == "__main__":
    sys.exit(main())
