"""The fault "overwrite": a leader loses entries that it has executed before their commit (Rules Ahead and Undo).

The leader is cut off, or its disk fills up, while it runs ahead.  Its job may outlast the election.  Its successor may
get equal calls, and calls without an effect, so that a seal matches the former leader's state by accident.

The nodes also run *side groups*, so that several leaders run ahead in one event loop iteration.
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from itertools import count
from typing import Any, Final

from raftplug.base.constants import LINEARIZABLE, STALE
from raftplug.base.ids import Name
from raftplug.classes.calls import FIND, KEYS, MOST_KEYS
from raftplug.classes.indexes.search import IndexNotReady
from raftplug.core import Future
from raftplug.errors import OutcomeUnknown
from raftplug.machine.adapters import driven
from raftplug.testing.simulation.deployments.editions import DEEP
from raftplug.testing.simulation.deployments.host import TIMEOUT_MS, Host
from raftplug.testing.simulation.deployments.load import Load
from raftplug.testing.simulation.deployments.operator import Operator
from raftplug.testing.simulation.deployments.stage import Stage
from raftplug.testing.simulation.plan import MS
from raftplug.testing.simulation.report import Violation

_IDLE: Final = ["idle"]


def leader_ahead(stage: Stage, hosts: list[Host]) -> Host | None:
    """Wait for a leader that executes entries before their commit, and return it."""

    def leaders() -> list[Host]:
        return [host for host in filter(Host.leads, hosts) if host.driver().execution.runs_ahead()]

    return leaders()[-1] if stage.poll(4_000, leaders) else None


def isolate(stage: Stage, hosts: list[Host], leader: Host) -> int:
    """Let a leader's entries reach no follower, or one that cannot respond.  Return for how many ms."""
    choice = stage.random.choice
    others = stage.random.sample([host.id for host in hosts if host is not leader], len(hosts) - 1)
    links = [(other, leader.id) for other in others] + [(leader.id, other) for other in others[choice((0, 0, 1)) :]]
    time_ms = choice((700, 1_500, 3_000))
    stage.network.cut_links(links, time_ms * MS)
    if choice((False, True)):
        leader.stall_us = (time_ms + choice((-100, 5, 20, 60, 300))) * MS
    return time_ms


class Overwrites:
    """Injects the fault, and checks the side groups and the indexes afterwards."""

    def __init__(self, stage: Stage, hosts: list[Host], load: Load, operator: Operator) -> None:
        self._stage = stage
        self._hosts = hosts
        self._load = load
        self._operator = operator
        self._choice = stage.random.choice
        self._tokens = count(1)
        self._side_writes: dict[Name, dict[int, Future]] = {group: {} for group in stage.setup.side_groups}

    def inject(self) -> Host | None:
        """Inject the fault, and return the former leader; None if no leader runs ahead."""
        stage = self._stage
        choice = self._choice
        is_alike = choice((False, True))
        self._load.is_on = not is_alike  # Other calls would make the outcomes differ.
        stage.wait(300 * is_alike)
        leader = leader_ahead(stage, self._hosts)
        if leader is not None:
            time_ms = isolate(stage, self._hosts, leader) if choice(range(5)) else self._fill_disk(leader)
            ends_at = stage.now + choice((0, time_ms - 20, time_ms + 200, time_ms + 200)) * MS
            self._write_to_side_groups(leader)
            if is_alike:
                self._make_alike_calls(leader)
            else:
                self._load.write(leader, choice((*stage.setup.calls, DEEP) if stage.setup.has_aborts else ("amount",)))
                self._load.burst(6)
                self._await_execution(leader)
            if leader.node and choice((False, True)):
                leader.ask(STALE, lambda machine: None)  # This read makes the replica undo the entries by itself.
            stage.wait(max(0, ends_at - stage.now) // MS)
            leader.rows.full, leader.writes_left = False, None
        self._load.is_on = True
        return leader

    def _fill_disk(self, leader: Host) -> int:
        """Fill the leader's disk, for its log, its keyed objects or both.  Return for how many ms."""
        leader.rows.full, leader.writes_left = self._choice(((True, None), (True, 0), (False, 0), (False, 2)))
        self._stage.fault("full_disk", leader.id)
        return 1_500

    def _await_execution(self, leader: Host) -> None:
        if self._stage.wait(100, lambda: leader.node and leader.driver().agreement.verifier.routine.is_ahead()):
            self._stage.fault("overwrite", leader.id)

    def _make_alike_calls(self, leader: Host) -> None:
        """Give both leaders calls without an effect, and perhaps one equal call.  A new term begins with 3 entries."""
        stage = self._stage
        idle_calls = self._choice((2, 3, 3, 4, 4, 5))
        equal_call = self._choice((_IDLE, ["use", 1]))
        for call in (*[_IDLE] * idle_calls, equal_call):
            self._load.send(leader, "write", call, "a")
        self._await_execution(leader)

        def successors() -> list[Host]:
            return [host for host in filter(Host.leads, self._hosts) if host is not leader]

        if stage.wait(1_500, successors):
            successor = successors()[0]
            stage.wait(50)
            for call in (equal_call, _IDLE, _IDLE):
                if successor.node:
                    stage.wait(100, self._load.send(successor, "write", call, "a").done)

    def _write_to_side_groups(self, host: Host) -> None:
        for group, writes in self._side_writes.items():
            for token in (next(self._tokens), next(self._tokens)):
                writes[token] = host.ask("write", ["add", token], group)

    def audit(self) -> None:
        """After the faults, check each replica's side groups against the answers, and its index against its objects."""
        for host in self._operator.replicas:
            for group in self._side_writes:
                self._operator.expect(f"a read of {group} at {host.id}", partial(self._check_side_group, host, group))
            if "index" in self._stage.setup.features:
                self._operator.expect(f"a search at {host.id}", partial(self._answer, host, _check_index))

    def _answer(self, host: Host, query: Any, *group: Name) -> Any:
        """Return the result of a linearizable read, or None if it fails."""
        read = host.ask(LINEARIZABLE, query, *group)
        return read.result(0) if self._stage.wait(TIMEOUT_MS, read.done) and not read.exception(0) else None

    def _check_side_group(self, host: Host, group: Name) -> bool:
        ended = {token: write for token, write in self._side_writes[group].items() if write.done()}
        tokens = self._answer(host, ["tokens"], group)
        for token, write in ended.items() if tokens is not None else ():
            error = write.exception(0)
            places = [place for place, each in enumerate(tokens, 1) if each == token]
            if not isinstance(error, OutcomeUnknown) and places != ([] if error else [write.result(0)]):
                answer = repr(error) if error else write.result(0)
                raise Violation(f"side groups: {group} answered {token} with {answer}, but {host.id} has {tokens}")
        return tokens is not None


def _check_index(machine: Any) -> bool:
    """Within a read, return whether the index "size" is complete, and has exactly the objects' values."""
    query = driven(machine).query
    sizes = {key: len(query({"key": key, "call": ["history"]})) for key in query({KEYS: ["", "", MOST_KEYS]})}
    with suppress(IndexNotReady):
        has_each = all(key in query({FIND: {"index": "size", "equals": size}})[0] for key, size in sizes.items())
        return has_each and query({FIND: {"index": "size", "count": True}}) == len(sizes)
    return False
