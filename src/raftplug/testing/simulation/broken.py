"""The group makes progress while one part of it stays broken.

After it has settled, all members return.  Then one part breaks for good: a leader's disk is full, or hangs; a leader's
state machine hangs; a node receives nothing, or no node receives its messages; or it restarts all the time.  The
faults of the seed choose which one.
"""

from __future__ import annotations

from collections.abc import Callable

from raftplug._base.constants import NEVER
from raftplug.core import Future
from raftplug.replica.leader.stuck import TIMEOUTS
from raftplug.testing.simulation.client import GroupClient
from raftplug.testing.simulation.invariants import is_quorum
from raftplug.testing.simulation.plan import KEYS, MS
from raftplug.testing.simulation.process import NodeProcess
from raftplug.testing.simulation.report import Violation
from raftplug.testing.simulation.world import Component, World

_RETURN_TIMEOUTS = 60
_TIMEOUTS = 24  # For so many election timeouts one part is broken …
_SOON_TIMEOUTS = 6  # … and a write succeeds after so many at the latest …
_STUCK_TIMEOUTS = TIMEOUTS + 8  # … or after so many, where a leader first waits for a slow disk or machine.
KEY = f"c{KEYS}"


class Broken(Component):
    """Breaks one part, and checks that writes succeed."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        # By the fault that chooses it: the function that breaks a process, whether that leads, the time for a write.
        self._ways: dict[str, tuple[Callable[[NodeProcess], None], bool, int]] = {
            "disk_full": (self._fill_disk, True, _SOON_TIMEOUTS),
            "slow_disk": (self._hang_disk, True, _STUCK_TIMEOUTS),
            "slow_apply": (self._stick_machine, True, _STUCK_TIMEOUTS),
            "cut_one_way": (self._deafen, self.random.random() < 0.5, _SOON_TIMEOUTS),
            "mute_candidate": (self._mute, self.random.random() < 0.5, _SOON_TIMEOUTS),
            "crash": (self._restart, False, _SOON_TIMEOUTS),
        }

    def reach(self, client: GroupClient) -> None:
        """Called when the group has settled and `client` has no operation under way."""
        chosen = [name for name in self._ways if name in self.plan.faults and self.plan.breaks]
        if not chosen or not self._return():
            return
        leader = self.world.leading()
        name = self.random.choice(chosen)
        breaks, leads, soon = self._ways[name]
        if leader is None:
            return
        members = leader.driver().raft.configuration
        others = [each for each in self.world.processes.values() if each.id in members.voters and each is not leader]
        if not others:
            return
        victim = leader if leads else self.random.choice(others)
        rest = {each.id for each in self.world.processes.values() if each.node is not None and each is not victim}
        if not is_quorum(members, rest) or not any(members.may_lead(id) for id in rest):
            return
        self.world.note("breaks", name, victim.id)
        breaks(victim)
        self._watch(client, f"{name} of {victim.id}", soon)

    def _return(self) -> bool:
        """Let all members return and catch up; False if the members know one of them by another disk."""
        world = self.world
        world.network.cut_until.clear()
        if world.originals or any(each.displaced or each.outdated for each in world.processes.values()):
            return False
        leader = world.leading()
        members = leader.driver().raft.configuration.members() if leader is not None else []
        back = [each for each in world.processes.values() if each.id in members]
        for each in back:
            each.set_rate(1.0)
            if each.node is None:
                each.repair_disk()
                each.rows.full = each.rows.failing = False
                each.boot()
                each.disk_us = 300
        limit = world.now + self._for(_RETURN_TIMEOUTS)
        while not world.converged(back):
            if world.now > limit:
                raise Violation(f"liveness: {', '.join(each.id for each in back)} came back, and did not converge")
            world.answers.read_where_diverged(back)
            self._step(20 * MS)
        return True

    def _watch(self, client: GroupClient, what: str, soon: int) -> None:
        """Check that one write after another succeeds in time."""
        world, succeeded = self.world, self.world.now
        until, future = world.now + self._for(_TIMEOUTS), Future()
        future.set_result(None)
        while world.now < until:
            if future.done():
                if future.exception(0) is None:
                    succeeded = world.now
                self._step(200 * MS)
                future = client.propose({"op": "add", "key": KEY, "value": 1})
            if world.now - succeeded > self._for(soon):
                raise Violation(f"liveness: no write succeeds for {soon} election timeouts, with {what}")
            self._step(20 * MS)

    def _step(self, time: int) -> None:
        until = self.world.now + time
        self.world.after(time, _nothing)  # The queue may hold no other event.
        while self.world.now < until:
            self.world.step()

    def _for(self, timeouts: int) -> int:
        return timeouts * self.plan.settings.election_timeout_ms * MS

    # -- what breaks ---------------------------------------------------------------------------------------------------

    def _fill_disk(self, victim: NodeProcess) -> None:
        victim.rows.full = True

    def _hang_disk(self, victim: NodeProcess) -> None:
        victim.disk_us = NEVER

    def _stick_machine(self, victim: NodeProcess) -> None:
        victim.apply_us = NEVER

    def _deafen(self, victim: NodeProcess) -> None:
        """It receives nothing, also from clients, and its messages arrive."""
        for id in [*self.plan.ids, *(client.id for client in self.world.clients)]:
            self.world.network.cut_until[id, victim.id] = NEVER

    def _mute(self, victim: NodeProcess) -> None:
        """It receives everything, and none of its messages arrives."""
        for id in [*self.plan.ids, *(client.id for client in self.world.clients)]:
            self.world.network.cut_until[victim.id, id] = NEVER

    def _restart(self, victim: NodeProcess) -> None:
        """It restarts all the time, mostly before it can contribute."""
        if victim.node is not None:
            victim.kill(self.random.choice((1, 100)) * MS)
        self.world.after(self.random.choice((50, 400, 1_200)) * MS, self._restart, victim)


def _nothing() -> None:
    """An event that only lets time pass."""
