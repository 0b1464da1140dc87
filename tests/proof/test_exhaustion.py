"""Runs exhaustion.py, the bounded model checker, on the real `Raft` class and on subclasses with planted bugs."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from exhaustion import Exhaustion, Violation
from raftplug.base.constants import SNAPSHOT
from raftplug.core.raft import Raft

pytestmark = pytest.mark.sim


@pytest.mark.slow
def test_exhaustive_search_finds_no_safety_violation_in_20000_states() -> None:
    """Check the first 20,000 distinct states reachable from any point of a scripted run with two leaders."""
    search = Exhaustion()
    search.run(20_000)
    report = search.report(1)
    assert report["states"] == 20_000
    assert report["terms_led"] == 2 and report["committed"] >= 3


def test_exhaustive_search_covers_all_first_term_states_without_a_safety_violation() -> None:
    """Check every state of one term's elections and no-op entry, with instant disk writes and no heartbeats."""
    search = Exhaustion(terms=1, entries=0, crashes=0, faults=0, beats=0, from_start=True, quick=True)
    search.run(1_000_000)
    assert search.exhausted and search.report(1)["committed"] == 1


@pytest.mark.slow
def test_exhaustive_search_with_snapshots_finds_no_safety_violation_in_30000_states() -> None:
    search = Exhaustion(compactions=2, crashes=0, faults=0, quick=True)
    search.run(30_000)
    assert any(message.kind == SNAPSHOT for _, _, message in search.messages)
    assert any(local.disk.base for local in search.locals)


@pytest.mark.slow
def test_exhaustive_search_is_deterministic() -> None:
    first, second = Exhaustion(quick=True), Exhaustion(quick=True)
    first.run(3_000)
    second.run(3_000)
    assert first.parents == second.parents


class VotesTwice(Raft):
    def _on_vote(self, message: Any) -> None:
        self.vote = None
        super()._on_vote(message)


class ForgetsItsVote(Raft):
    def ready(self, may_write: bool = True) -> Any:
        result = super().ready(may_write)
        result.vote = None
        return result


class VotesForAnyLog(Raft):
    def _may_elect(self, message: Any) -> bool:
        return True


class AcknowledgesBeforeTheDisk(Raft):
    def _acknowledge(self, leader: Any) -> None:
        durable, self.stable = self.stable, self.log.last_index
        super()._acknowledge(leader)
        self.stable = durable


class CommitsWithoutAQuorum(Raft):
    def _advance_commit(self) -> None:
        if self.log.last_term == self.term:
            self.commit = self.log.last_index


class CommitsWhatIsNotVerified(Raft):
    def _on_append(self, message: Any) -> None:
        super()._on_append(message)
        self.commit = max(self.commit, min(message.commit, self.log.last_index))


class TakesAnyPreviousEntry(Raft):
    def _on_append(self, message: Any) -> None:
        if 0 <= message.index <= self.log.last_index:
            message.log_term = self.log.term_at(message.index)
        super()._on_append(message)


class SendsBeforeTheDisk(Raft):
    def _send(self, peer: Any, message: Any) -> None:
        self._emit(peer, message)


class LeadsWithoutAQuorum(Raft):
    def _count_vote(self, voter: Any) -> None:
        if self._durable_term == self.term:
            self._become_leader()


@pytest.mark.parametrize(
    ("rules", "bound"),
    [
        (VotesTwice, {}),
        (ForgetsItsVote, {}),
        (VotesForAnyLog, {"quick": True, "crashes": 0, "faults": 0, "entries": 1}),
        (AcknowledgesBeforeTheDisk, {}),
        (CommitsWithoutAQuorum, {}),
        (CommitsWhatIsNotVerified, {"quick": True}),
        (TakesAnyPreviousEntry, {"quick": True, "crashes": 0, "faults": 0, "entries": 3}),
        (SendsBeforeTheDisk, {}),
        (LeadsWithoutAQuorum, {}),
    ],
)
@pytest.mark.slow
def test_exhaustive_search_detects_a_planted_raft_bug(rules: Any, bound: dict[str, Any]) -> None:
    search = Exhaustion(rules=rules, **bound)
    with pytest.raises(Violation) as found:
        search.run(100_000)
    print(len(search.parents), str(found.value).splitlines()[0])


@pytest.mark.slow
def test_exhaustion_script_reports_its_state_bound_as_text_and_as_json() -> None:
    tool = Path(__file__).with_name("exhaustion.py")
    command = [sys.executable, str(tool), "--states", "2000"]
    text = subprocess.run(command, capture_output=True, text=True, timeout=60, check=True).stdout
    assert text.startswith("checked to bound 2,000")
    output = subprocess.run([*command, "--json"], capture_output=True, text=True, timeout=60, check=True).stdout
    report = json.loads(output.splitlines()[-1])
    assert report["states"] == 2000 and report["violations"] == [] and not report["exhausted"]
