"""Faults around leader changes, under which lease reads must stay correct."""

from __future__ import annotations

import contextlib

from raftplug.base.constants import LEADER, LINEARIZABLE
from raftplug.errors import RaftplugError
from raftplug.testing.simulation.faults.kind import Kind
from raftplug.testing.simulation.plan import MS
from raftplug.testing.simulation.process import NodeProcess


class LeaderFaults(Kind):
    """Faults that replace a leader while it may believe that it still holds a lease."""

    def do_deaf_leader(self) -> None:
        """Begin a leadership transfer, as at shutdown, while a linearizable read starts a heartbeat round."""
        leader = self.world.leading()
        if leader is None or leader.node is None:
            return
        node, driver = leader.node, leader.driver()

        def hand_over() -> None:
            node.mark_ready(driver)
            with contextlib.suppress(RaftplugError):
                driver.raft.transfer(None)

        self.world.answers.probe(leader, LINEARIZABLE)
        node.call(None, hand_over)

    def deafen(self, successor: NodeProcess) -> None:
        """Drop all frames to the leader that is transferring to `successor`, so that it misses the election."""
        if not self.world.may("deaf_leader"):
            return
        for leader in self.world.processes.values():
            raft = leader.driver().raft if leader.node is not None else None
            if raft is not None and raft.role == LEADER and raft.transferee == successor.id:
                self.world.fault("deaf_leader", leader.id)
                self.world.network.cut_links(
                    [(other, leader.id) for other in self.plan.ids if other != leader.id], 1_000 * MS
                )
                self.ask_deposed(leader, leader.incarnation)

    def do_late_answers(self) -> None:
        leader = self.world.leading()
        if leader is None:
            return
        self.world.fault("late_answers", leader.id)
        self.world.answers.probe(leader, LINEARIZABLE)  # The read starts the heartbeat round that is answered late.
        delay = self.random.randint(200, 900) * MS
        for link in [(other, leader.id) for other in self.plan.ids if other != leader.id]:
            if link not in self.world.network.clogged:
                self.world.network.clogged[link] = []
                self.world.after(delay, self.world.network.unclog, link)
        self.world.after(20 * MS, self.world.faults.moments.strike, "late_answers", leader, leader.incarnation)

    def do_paused_lease(self) -> None:
        leader = self.world.leading()
        if leader is not None and not self.world.turning:
            self.world.fault("paused_lease", leader.id)
            leader.pauses = self.random.choice(("input", "clock")), 1_200 * MS
            self.world.network.cut_off(leader.id, 1_300 * MS)
            self.ask_deposed(leader, leader.incarnation)

    def do_false_report(self) -> None:
        node = self.world.leading() if self.random.random() < 0.8 else self.world.some_node()
        if node is None:
            return
        self.world.fault("false_report", node.id)
        if self.random.random() < 0.5:
            self.world.network.cut_off(node.id, 600 * MS)
        self._spread_report(node.id)
        self.ask_deposed(node, node.incarnation, 25)

    def do_reported_crash(self) -> None:
        node = self.world.some_node()
        if node is not None:
            self.world.fault("reported_crash", node.id)
            node.kill(self.down_for())
            self._spread_report(node.id)

    def _spread_report(self, gone: str) -> None:
        for process in self.world.processes.values():
            if self.random.random() < 0.9:
                self.world.after(self.random.choice((1, 10, 10, 30, 300)) * MS, self._report, process, gone)

    def _report(self, process: NodeProcess, gone: str) -> None:
        if process.node is not None and not self.world.quiet:
            process.node.report_gone(gone)
            process.wake()

    def do_early_rival(self) -> None:
        """Cut the link from the leader to one voter, the *rival*, so that the rival campaigns before the others.

        No client writes meanwhile, so the rival's log stays up to date.
        """
        leader = self.world.leading()
        rivals = [id for id in leader.driver().raft.configuration.voters if id != leader.id] if leader else []
        if leader is None or not rivals or self.world.now < self.world.silent_until:
            return
        rival = self.random.choice(rivals)
        self.world.silent_until = self.world.now + 1_500 * MS
        self.world.after(150 * MS, self.world.network.cut_links, [(leader.id, rival)], 1_500 * MS)
        self.world.after(400 * MS, self._await_rival, leader, leader.incarnation, self.world.processes[rival])

    def _await_rival(self, leader: NodeProcess, incarnation: int, rival: NodeProcess) -> None:
        """Schedule the fault "early_rival" for just before the rival's election timer expires."""
        if rival.node is not None and rival.driver().raft.role != LEADER:
            patience = rival.driver().raft.deadline() - rival.clock() - self.random.randint(5, 100) * MS
            self.world.after(
                max(0, patience), self.world.faults.moments.strike, "early_rival", leader, incarnation, rival.id
            )

    def ask_deposed(self, process: NodeProcess, incarnation: int, left: int = 60) -> None:
        """Repeatedly read a counter on a possibly deposed leader, while any leader of a later term increments it."""
        if (
            self.world.quiet
            or incarnation != process.incarnation
            or process.node is None
            or process.driver().raft.role != LEADER
        ):
            return
        successor = self.world.leading()
        if successor is not None and successor.term > process.term:
            self.world.callers.count_up(successor, "c0")
        self.world.answers.probe(process, key="c0")
        if left:
            self.world.after(20 * MS, self.ask_deposed, process, incarnation, left - 1)
