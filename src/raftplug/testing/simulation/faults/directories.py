"""Faults that lose, roll back or duplicate a whole data directory, and the operator's response to them."""

from __future__ import annotations

from raftplug.base.constants import LEADER
from raftplug.core import Configuration
from raftplug.offline.recovery import commit, sole_voter
from raftplug.offline.restore import fill, restored_cluster
from raftplug.storage.interface import Write
from raftplug.storage.records import RecordStorage
from raftplug.storage.snapshot_format import Reader
from raftplug.testing.simulation.disk import SimulatedRows
from raftplug.testing.simulation.faults.kind import Kind
from raftplug.testing.simulation.plan import GROUP, MS
from raftplug.testing.simulation.process import NodeProcess
from raftplug.testing.simulation.report import Violation
from raftplug.testing.simulation.world import World


class DirectoryFaults(Kind):
    """Faults after which the members no longer accept a node's data directory."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._recovered_term = 0
        self._deposes = False  # Whether to end the leader's term when the last removed member returns.

    def do_lose_disk(self) -> None:
        """Lose a node's disk, if all members know its directory id.  Otherwise it would look like a new disk."""
        node = self.world.some_node()
        if node is not None and self.random.random() < 0.7 and self.is_expendable(node):
            self.world.fault("lose_disk", node.id)
            node.displaced = True
            self._go_without(node)
            node.lose_disk(node.first)

    def do_lose_quorum(self) -> None:
        """Call `lose_quorum`, but only 30% of the time."""
        if self.random.random() < 0.3:
            self.lose_quorum()

    def lose_quorum(self) -> None:
        """Lose all disks but one, and run `members recover` on the survivor.

        The surviving disk must hold all committed entries, since recovery guarantees nothing otherwise.  One of the
        other nodes may bootstrap again by mistake, instead of joining.
        """
        if self.world.quiet or self.world.originals or any(each.displaced for each in self.world.processes.values()):
            return
        last = self.world.invariants.highest_commit
        fitting = [
            each
            for each in self.world.processes.values()
            if each.is_whole() and each.id not in self.plan.witnesses and each.disk.members().is_voter(each.id)
            if last <= each.disk.base or each.disk.durable.get(last) == self.world.invariants.committed[last]
            if each.disk.term >= self._recovered_term  # An older disk would lose the previous recovery.
        ]
        if not fitting:
            return
        survivor = self.random.choice(fitting)
        if self.random.random() < 0.5:  # Take the node with the lowest term.
            survivor = min(fitting, key=lambda each: each.disk.term)
        self.world.fault("lose_quorum", survivor.id)
        for client in self.world.clients:  # A client stays bound to the cluster that it found at startup.
            client.crash()
        before = survivor.disk.members().members()
        mistaken, empty = self.random.choice([None, *self.plan.first_members]), self.world.core.Configuration(())
        for each in self.world.processes.values():
            each.kill(None)
            if each is not survivor:
                each.lose_disk(each.first if each.id == mistaken else empty)
                each.mistaken = each.id == mistaken
                self.world.after(self.down_for(), each.boot_if_down)
                if each.id in before:
                    self.world.after(self.for_a_while(), self.replace, each.id)
        survivor.rows.full = survivor.rows.failing = False
        storage = RecordStorage(survivor.rows, survivor.id, entropy=self.random.randbytes)
        write, _ = sole_voter(storage, GROUP, survivor.id, survivor.wall_us + self.world.now)
        commit(storage, [write])
        survivor.record(write, storage)
        self._recovered_term = survivor.disk.term
        survivor.boot()

    def do_restore_backup(self) -> None:
        """Pause all requests, take a snapshot as a backup, and restore it as a new cluster."""
        self.world.silent_until = self.world.now + 2_000 * MS
        self.world.after(1_000 * MS, self._back_up)

    def _back_up(self) -> None:
        leader = self.world.leading()
        if leader is not None:
            self.world.faults.operators.snapshot(leader.id)
            self.world.after(50 * MS, self._restore_backup)

    def _restore_backup(self) -> None:
        """Restore a snapshot that covers all committed entries, since a restore guarantees nothing otherwise.

        The new cluster ignores the messages and the terms of the old one.
        """
        fitting = [
            each
            for each in self.world.processes.values()
            if each.is_whole() and not each.rows.damaged_pieces()
            if each.disk.base >= self.world.invariants.highest_commit > 0
        ]
        if self.world.quiet or not fitting or self.plan.witnesses or self.world.originals:
            return
        if any(each.displaced for each in self.world.processes.values()):
            return
        source = self.random.choice(fitting)
        self.world.fault("restore_backup", source.id)
        rows = SimulatedRows(source.id)
        rows.put_back(source.rows.copy())
        backup = RecordStorage(rows, source.id, entropy=self.random.randbytes)
        stored = backup.load(GROUP)
        if stored is None or stored.snapshot is None:
            raise Violation(
                f"durability: a stored snapshot must remain readable, but a copy of the disk of {source.id} has none"
            )
        snapshot, founders = stored.snapshot, self.world.core.Configuration(tuple(self.plan.first_members))
        self.world.cluster_id = restored_cluster(GROUP, self.plan.first_members, snapshot)
        self.world.invariants.begin_anew(snapshot.term)
        self.world.messages.false.update(self.world.messages.boots)
        self._recovered_term = 0
        self.world.network.directory.clear()  # As with another prefix, or expired discovery records.
        for client in self.world.clients:  # A client stays bound to the cluster that it found at startup.
            client.crash()
        for each in self.world.processes.values():
            each.kill(None)
            is_founder = each.id in self.plan.first_members
            each.lose_disk(founders if is_founder else self.world.core.Configuration(()))
            each.lost = []
            if is_founder:
                storage = RecordStorage(each.rows, each.id, entropy=self.random.randbytes)
                reader = Reader(snapshot, lambda number: backup.piece(GROUP, snapshot.slot, number))
                piece_bytes = self.plan.settings.snapshot_piece_bytes
                made = fill(storage, GROUP, snapshot, reader, founders.plain(), piece_bytes)
                each.record(Write(GROUP, made.term, None, snapshot=made, snapshot_resets_log=True), storage)
            self.world.after(self.down_for(), each.boot_if_down)

    def do_overtake_snapshot(self) -> None:
        """Add a node with an empty disk, or remove a node added earlier.  `Moments.waits` injects the actual fault."""
        if self.world.quiet or self.world.originals or any(each.displaced for each in self.world.processes.values()):
            return
        leader = self.world.leading()
        if leader is None or not leader.driver().raft.log.base_index or self.world.faults.operators.may_be_changing():
            return
        newcomers = [id for id in self.plan.ids if id not in (*self.plan.first_members, *self.plan.witnesses)]
        strangers = [id for id in newcomers if self._is_stranger(id)]
        if strangers:
            self._add_anew(self.random.choice(strangers), 0)
        elif newcomers:
            self.world.faults.operators.ask("members", ["remove", [self.random.choice(newcomers)]])

    def do_come_back(self) -> None:
        """Remove a member, and hold back its messages to the leader.  `come_back` later adds the member again."""
        leader = self.world.leading()
        if leader is None or self.world.originals or any(each.displaced for each in self.world.processes.values()):
            return
        configuration = leader.driver().raft.configuration
        others = [str(id) for id in configuration.members() if id != leader.id]
        if len(configuration.voters) > 2:
            id = self.random.choice(others)
            self._deposes = self.random.random() < 0.7
            self.world.faults.network.clog((id, leader.id), (3_000 if self._deposes else 300) * MS)
            self.world.faults.operators.ask("members", ["remove", [id]])

    def come_back(self, id: str) -> None:
        """Add a removed member again, with an empty data directory.  Sometimes also end the leader's term."""
        leader = self.world.leading()
        if leader is None or self.world.quiet or self.world.processes[id].displaced or not self._is_stranger(id):
            return
        self.world.fault("come_back", id)
        self._add_anew(id, self.random.choice((1, 100, 1_000, 3_000)) * MS)
        if self._deposes:
            self.world.after(self.random.choice((20, 200)) * MS, self._depose, leader, leader.incarnation)

    def _depose(self, leader: NodeProcess, incarnation: int) -> None:
        """Restart the leader and pause the other nodes, so that the same node leads again in a later term."""
        if not self.world.quiet and leader.node is not None and leader.incarnation == incarnation:
            leader.kill(1 * MS)
            for each in self.world.processes.values():
                if each is not leader:
                    each.paused_until = max(each.paused_until, self.world.now + 1_500 * MS)

    def _is_stranger(self, id: str) -> bool:
        """Return whether a node is in no configuration held by the leader, the members or the initial members."""
        leader = self.world.leading()
        if leader is None or self.world.originals or self.world.faults.operators.may_be_changing():
            return False
        members = leader.driver().raft.configuration.members()
        nodes = [each for each in self.plan.ids if each != id and (each in members or each in self.plan.first_members)]
        return id not in members and not any(id in each.members() for each in self.known(nodes))

    def _add_anew(self, id: str, delay: int) -> None:
        """Add a node that starts on an empty disk after `delay` µs.  Its old process's frames may still arrive."""
        node = self.world.processes[id]
        node.kill(None)
        node.lose_disk(self.world.core.Configuration(()))
        self.world.after(delay, node.boot_if_down)
        self.world.faults.operators.ask("members", ["witness" if id in self.plan.witnesses else "add", [id]])

    def known(self, ids: list[str]) -> list[Configuration]:
        """Return the nonempty configurations on these nodes' disks and in their running processes.

        The processes are included because a new configuration may not be on any disk yet.
        """
        nodes = [self.world.processes[id] for id in ids]
        known = [each.disk.members() for each in nodes]
        known += [each.driver().raft.configuration for each in nodes if each.node is not None]
        return [each for each in known if each.voters]

    def is_expendable(self, node: NodeProcess) -> bool:
        """Return whether the group can survive the loss of this node's disk.

        All members must know the disk's directory id and form a quorum without it, and no other disk may be lost.
        """
        if self.world.originals or any(each.displaced or each.disk.repairing for each in self.world.processes.values()):
            return False
        if self.world.faults.operators.may_be_changing():  # The node may be needed for the new quorum.
            return False
        known = self.known(self.plan.ids)
        return all(len(each.voters) > 2 and each.directory_ids.get(node.id) == node.disk.directory_id for each in known)

    def _go_without(self, node: NodeProcess) -> None:
        """Restart a node whose disk is being lost or replaced, and schedule its replacement by an operator."""
        down = self.down_for()
        node.kill(down)
        if self.random.random() < 0.5:
            self.world.after(down + self.random.randint(10, 500) * MS, self.need, node.id)
        self.world.after(self.for_a_while(), self.replace, node.id)

    def do_older_file(self) -> None:
        """Copy the disks, and in a later call, after some restarts, replace one disk with its old copy.

        All other nodes must have stored a later incarnation of the node than the one that the copy will start with.
        Otherwise the rollback looks like a restart, and no protocol is safe (see membership.md).  Nor is any protocol
        safe if the node was the only voter at the time of the copy, since it then asks no other node.
        """
        fitting = [each for each in self.world.processes.values() if each.is_whole() and not each.displaced]
        for node in fitting:
            if node.older is None:
                node.older = node.keep_copy()
        known = [
            each
            for each in fitting
            if each.older is not None and self._all_know(each, each.older.boots + 1)
            if not each.older.disk.members().has_quorum({each.id})
        ]
        known = [each for each in known if self.is_expendable(each)]
        if not known:  # Crash a node, since its restart creates a later incarnation.
            self.world.faults.processes.do_crash()
        else:
            node = self.random.choice(known)
            self.world.fault("older_file", node.id)
            node.displaced = True
            self._go_without(node)
            node.put_back()

    def _all_know(self, node: NodeProcess, boot: int) -> bool:
        """Return whether all other nodes have stored this boot counter of the node's directory, or a later one."""
        others = [each for each in self.world.processes.values() if each.id != node.id]
        return all(
            each.disk.kept_incarnations.get((node.id, node.disk.directory_id), (0, 0))[0] >= boot for each in others
        )

    def do_start_twice(self) -> None:
        """Start a second process on a copy of a running node's data directory.

        The original process is paused until all other nodes have stored the copy's incarnation.  Until then they would
        accept the original, whose acknowledged entries the copy may lack.  The lock that prevents two processes on one
        directory is not simulated; tests/storage/ covers it.
        """
        node = self.world.some_node()
        if node is None or node.node is None or not node.is_whole() or not self.is_expendable(node):
            return
        view = node.node.inspect()
        busy = node.job is not None or node.node.writing() or view.keeping or view.unwritten
        if busy or node in self.world.turning or node.rows.full or node.rows.failing:  # The copy would lack the write.
            return
        self.world.fault("start_twice", node.id)
        copied = self.world.processes[node.id] = node.copied()
        self.world.originals.append(node)
        if node.link is not None:
            self.world.network.originals.append(node.link)
        node.displaced = True
        copied.boot()
        self._hold(node, copied.boots)

    def _hold(self, original: NodeProcess, boot: int) -> None:
        """Keep the original process paused until all other nodes know its copy.  In the liveness phase, kill it."""
        if original.node is None:
            return
        if self._all_know(original, boot):
            original.paused_until = self.world.now
            original.wake()
        elif self.world.quiet:
            original.kill(None)
        else:
            original.paused_until = self.world.now + 50 * MS
            self.world.after(20 * MS, self._hold, original, boot)

    def need(self, id: str) -> None:
        """Kill other nodes until a quorum would need the vote of node `id`, whose disk the members must not accept."""
        node = self.world.processes[id]
        up = [each for each in self.world.processes.values() if each.node is not None and each is not node]
        if not self.world.quiet and node.displaced and node.node is not None:
            stays = self.random.sample(up, min(len(up), len(node.first.voters) // 2))
            for each in up:
                if each not in stays:
                    each.kill(self.random.choice((1_500, 3_000)) * MS)

    def replace(self, id: str) -> None:
        """Act as an operator after the loss of a node's disk: remove the node, then add it on an empty disk."""
        if self.world.quiet:
            return
        node = self.world.processes[id]
        leading = [each.driver().raft for each in self.world.processes.values() if each.node and each.id != node.id]
        settled = [each for each in leading if each.role == LEADER and each.commit >= each.configuration_index]
        if (
            node.displaced
            and settled
            and node.id not in max(settled, key=lambda each: each.term).configuration.members()
        ):
            if node.node is not None:
                node.kill(None)
            node.displaced = False
            node.lose_disk(self.world.core.Configuration(()))
            node.boot()
        elif node.displaced:
            self.world.faults.operators.ask("members", ["remove", [node.id]])
        elif any(node.id in each.configuration.members() for each in settled):
            return
        else:
            self.world.faults.operators.ask(
                "members", ["witness" if node.id in self.plan.witnesses else "add", [node.id]]
            )
        self.world.after(1_000 * MS, self.replace, node.id)
