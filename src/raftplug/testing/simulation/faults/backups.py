"""Faults of `raftplug backup`, which pauses proposals while it takes a consistent cut."""

from __future__ import annotations

from functools import partial

from raftplug.base.constants import SESSION_TRANSITION, TRANSITION
from raftplug.core import Future
from raftplug.testing.simulation.faults.kind import Kind
from raftplug.testing.simulation.plan import GROUP, MS
from raftplug.testing.simulation.process import NodeProcess
from raftplug.testing.simulation.report import Violation
from raftplug.wire.cut import Pause, Phase

_PAUSE_MS = 250


class BackupFaults(Kind):
    """Begins consistent cuts, and never finishes them.  The liveness phase checks that writes resume."""

    def do_killed_backup(self) -> None:
        """Pause the leader's proposals, as a backup command does that is killed before it can end the pause."""
        if (leader := self.world.leading()) is not None:
            id = self.random.randbytes(16)
            self._send(leader, id, Phase.PAUSE).add_done_callback(partial(self._on_pause, leader, id))

    def _on_pause(self, leader: NodeProcess, id: bytes, response: Future) -> None:
        if _pause_in(response) is None or self.world.quiet:
            return
        self.world.fault("killed_backup", leader.id)
        if self.random.random() < 0.5:  # The command lives long enough to ask for the snapshot.
            self.world.after(1, self._take, leader, id)
        self.world.after(2 * _PAUSE_MS * MS, self._inspect, leader, id)

    def _take(self, leader: NodeProcess, id: bytes) -> None:
        self._send(leader, id, Phase.TAKE)

    def _inspect(self, leader: NodeProcess, id: bytes) -> None:
        """Ask which entries the pause has covered.  KEEP reports that, and does not end the pause."""
        if not self.world.quiet:
            self._send(leader, id, Phase.KEEP).add_done_callback(partial(self._check, leader))

    def _check(self, leader: NodeProcess, response: Future) -> None:
        """Check that the leader has appended no proposal during the pause, which a backup relies on."""
        if (pause := _pause_in(response)) is None or leader.node is None:
            return
        log = leader.driver().raft.log
        for index in range(max(pause.began_after, log.base_index) + 1, min(pause.ended_after, log.last_index) + 1):
            if log.term_at(index) == pause.term and log.kind_at(index) in (TRANSITION, SESSION_TRANSITION):
                text = (
                    f"consistent cut: a pause holds proposals back, but {leader.id} appended entry {index} in {pause}"
                )
                self.world.raise_soon(Violation(text))

    def _send(self, node: NodeProcess, id: bytes, phase: Phase) -> Future:
        return self.world.faults.operators.ask("cut", [id, phase.value, [GROUP], _PAUSE_MS], node.id)


def _pause_in(response: Future) -> Pause | None:
    """Return the pause that a node has reported; None if the request has failed, or the node knows of no pause."""
    row = response.result(0).get(GROUP) if response.exception(0) is None else None
    return Pause(*row) if row else None
