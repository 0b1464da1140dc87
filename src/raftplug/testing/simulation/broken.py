"""Checks that the group keeps making progress while one component stays broken.

After the group has settled, all members come back.  Then one component breaks permanently: the leader's disk is full or
hangs; the leader's state machine hangs; a node receives nothing; none of a node's messages arrive; or a node keeps
restarting.  The choice depends on the faults that the seed has enabled.
"""

from __future__ import annotations

from collections.abc import Callable

from raftplug.base.constants import NEVER
from raftplug.core import Future
from raftplug.replica.leader.stuck import TIMEOUTS
from raftplug.testing.simulation.client import GroupClient
from raftplug.testing.simulation.invariants import is_quorum
from raftplug.testing.simulation.plan import KEYS, MS
from raftplug.testing.simulation.process import NodeProcess
from raftplug.testing.simulation.world import Component, World

_RETURN_TIMEOUTS = 60
_TIMEOUTS = 24  # The component stays broken for this many election timeouts.
_SOON_TIMEOUTS = 6  # A write must succeed within this many election timeouts.
# The longer limit for cases in which a leader first waits for its slow disk or state machine.
_STUCK_TIMEOUTS = TIMEOUTS + 8
KEY = f"c{KEYS}"


class Broken(Component):
    """Breaks one component permanently, and checks that writes still succeed."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        # By fault name: the function that breaks a process, whether the victim is the leader, and the number of
        # election timeouts within which a write must succeed.
        self._ways: dict[str, tuple[Callable[[NodeProcess], None], bool, int]] = {
            "disk_full": (self._fill_disk, True, _SOON_TIMEOUTS),
            "slow_disk": (self._hang_disk, True, _STUCK_TIMEOUTS),
            "slow_apply": (self._stick_machine, True, _STUCK_TIMEOUTS),
            "cut_one_way": (self._deafen, self.random.random() < 0.5, _SOON_TIMEOUTS),
            "mute_candidate": (self._mute, self.random.random() < 0.5, _SOON_TIMEOUTS),
            "crash": (self._restart, False, _SOON_TIMEOUTS),
        }

    def reach(self, client: GroupClient) -> None:
        """Break one component and check progress.  Called once the group has settled and `client` is idle."""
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
        """Start the members that are down, and let all members catch up.

        Return False if a node's disk was replaced or duplicated.
        """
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
                raise world.stalled(
                    "liveness",
                    f"restarted nodes must converge, but {', '.join(each.id for each in back)} did not within "
                    f"{_RETURN_TIMEOUTS} election timeouts",
                )
            world.answers.read_where_diverged(back)
            self._step(20 * MS)
        return True

    def _watch(self, client: GroupClient, what: str, soon: int) -> None:
        """Keep writing, and check that a write succeeds at least every `soon` election timeouts."""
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
                raise world.stalled(
                    "liveness",
                    f"a quorum must accept writes, but none succeeded for {soon} election timeouts, with {what}",
                )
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
        """Drop all messages to the victim, including those from clients.  Its own messages still arrive."""
        for id in [*self.plan.ids, *(client.id for client in self.world.clients)]:
            self.world.network.cut_until[id, victim.id] = NEVER

    def _mute(self, victim: NodeProcess) -> None:
        """Drop all messages from the victim.  It still receives everything."""
        for id in [*self.plan.ids, *(client.id for client in self.world.clients)]:
            self.world.network.cut_until[victim.id, id] = NEVER

    def _restart(self, victim: NodeProcess) -> None:
        """Restart the victim over and over, usually before it can do useful work."""
        if victim.node is not None:
            victim.kill(self.random.choice((1, 100)) * MS)
        self.world.after(self.random.choice((50, 400, 1_200)) * MS, self._restart, victim)


def _nothing() -> None:
    """An event that only lets time pass."""
