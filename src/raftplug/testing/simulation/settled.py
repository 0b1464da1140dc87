"""Checks for leaks: after the last call, tables and queues must be empty, and disks must hold no unused rows."""

from __future__ import annotations

from collections.abc import Iterator

from raftplug.base.ids import Id
from raftplug.core import Requester
from raftplug.node.loop import NodeLoop
from raftplug.storage.row_format import pieces_named_by
from raftplug.testing.simulation.client import GroupClient
from raftplug.testing.simulation.plan import MS
from raftplug.testing.simulation.process import NodeProcess
from raftplug.testing.simulation.report import Violation
from raftplug.testing.simulation.world import Component

_TIMEOUTS = 60  # In election timeouts.  Longer than a node keeps a snapshot for a peer that is downloading it.
_POLL_INTERVAL_US = 20 * MS
_TIMERS = 200  # The most stale timers that finished calls may leave behind: see `Requester._tidy`.


class Settled(Component):
    """Waits, for a limited time, until nodes and clients have released all leftover state."""

    def reach(self, chosen: list[NodeProcess]) -> None:
        """Run the simulation until nothing is left over, or raise `Violation` at the time limit.

        Called once the `chosen` processes have converged.  Those that are not members of the group are not checked.
        """
        leader = self.world.leading()
        members = leader.driver().raft.configuration.members() if leader is not None else []
        chosen = [each for each in chosen if each.id in members]
        limit = self.world.now + _TIMEOUTS * self.plan.settings.election_timeout_ms * MS
        while True:
            left = next(self._left(chosen), None)
            if left is None:
                return
            if self.world.now > limit:
                raise Violation(
                    f"left over: an idle cluster must release its resources, but after {_TIMEOUTS} election timeouts "
                    f"{left}"
                )
            until = self.world.now + _POLL_INTERVAL_US
            while self.world.now < until and self.world.queue:
                self.world.step()

    def _left(self, chosen: list[NodeProcess]) -> Iterator[str]:
        """Yield a description of each leftover in the clients and in the `chosen` processes."""
        for client in self.world.clients:
            yield from self._of_client(client)
        for process in chosen:
            if process.node is not None:
                yield from self._of_process(process, process.node)

    def _of_client(self, client: GroupClient) -> Iterator[str]:
        yield from _filled(client.id, client.loop.inspect().held)
        yield from _of_requester(str(client.id), client.loop.requester)

    def _of_process(self, process: NodeProcess, node: NodeLoop) -> Iterator[str]:
        yield from _filled(process.id, node.inspect().held)
        if self.plan.has_alarms and (left := self.world.parked.left(process)) is not None:
            yield left
        for group, driver in node.drivers.items():
            who = f"{process.id} in {group}"
            view = driver.inspect()
            yield from _filled(who, view.held)
            yield from _of_requester(who, driver.requester)
            yield from _filled(who, driver.snapshots.inspect().held)
            members = driver.raft.configuration.members()
            strangers = [id for id in view.directories if id not in members]
            if strangers:
                yield f"{who} remembers directories of {strangers}, who are no members"
            yield from self._on_disk(process, group)

    def _on_disk(self, process: NodeProcess, group: str) -> Iterator[str]:
        """Yield a description of any unused or missing snapshot pieces on a disk, and of compacted log entries."""
        rows, who = process.rows, f"the disk of {process.id} in {group}"
        named: set[int] = set()
        for _, value in rows.scan("snapshot", group):
            named.update(pieces_named_by(value))
        found = {number for number, _ in rows.scan("piece", group)}
        if found != named:
            yield f"{who} holds {len(found - named)} pieces of no snapshot, and lacks {len(named - found)}"
        numbers = [number for number, _ in rows.scan("log", group)]
        base = process.node.drivers[group].snapshots.current if process.node is not None else None
        if base is None:
            return
        # The snapshot at a graceful shutdown keeps the last log entries for `raftplug log`.
        kept = self.plan.settings.keep_entries if base.index <= process.saved_through.get(group, 0) else 0
        if len(numbers) > 1 and numbers[1] <= base.index - kept + 1:
            yield f"{who} holds entries from {numbers[0]} on, and its snapshot covers all up to {base.index}"


def _filled(who: Id, held: dict[str, int]) -> Iterator[str]:
    """Yield a description of each nonzero count in `held`, which maps the names of collections to their sizes."""
    for name, count in held.items():
        if count:
            yield f"{who} holds {count} {name}"


def _of_requester(who: str, requester: Requester) -> Iterator[str]:
    view = requester.inspect()
    yield from _filled(who, view.held)
    if view.timers > _TIMERS:
        yield f"{who} holds {view.timers} timers"
    if view.bytes or view.sent or view.opening:
        yield f"{who} counts {view.bytes} bytes, and {view.sent} writes and reads"
