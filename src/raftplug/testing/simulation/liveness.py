"""The last phase of every run: the faults stop, and a majority must recover."""

from __future__ import annotations

from raftplug.base.constants import NEVER
from raftplug.core import Future
from raftplug.testing.simulation.broken import Broken
from raftplug.testing.simulation.client import GroupClient
from raftplug.testing.simulation.faults.table import OF_DIRECTORIES
from raftplug.testing.simulation.invariants import is_quorum
from raftplug.testing.simulation.plan import KEYS, MS
from raftplug.testing.simulation.process import NodeProcess
from raftplug.testing.simulation.report import Violation
from raftplug.testing.simulation.resting import Resting
from raftplug.testing.simulation.settled import Settled
from raftplug.testing.simulation.world import Component, World

_EVENTS = 200_000


class Liveness(Component):
    """Chooses a majority that can recover, and checks that it does."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._settled = Settled(world)
        self._broken = (Resting if "rest" in self.plan.faults else Broken)(world)

    def reach(self) -> None:
        """Stop the faults for a random majority, and check that it recovers within 20 election timeouts.

        It must elect a leader, commit and converge.
        """
        self._stop_faults()
        if self.plan.faults & {"change_members", *OF_DIRECTORIES}:
            self._kill_all()
            majority, bridged = self._majority_of_the_newest(), None
        else:
            majority = self._majority()
            bridged = self._bridged(majority)
        self.world.note("liveness", *majority, "with", bridged)
        self._restore(majority, bridged)
        for id, process in self.world.processes.items():
            if process.node is None:
                self.world.network.directory.pop(id, None)  # Records expire, so a client need not try this node.
        limit = self.world.now + 20 * self.plan.settings.election_timeout_ms * MS
        client = GroupClient(self.world, len(self.world.clients), idle=True)
        self.world.clients.append(client)
        chosen = [self.world.processes[id] for id in majority]
        if self._recovers(chosen, client, limit):
            self.world.companions.check_counters()
            self._check_divergence(chosen, client)
            self._settled.reach(chosen)
            self._broken.reach(client)
            return
        if self._unwanted():
            raise Violation(
                f"identity: a superseded process must stop, but {', '.join(self._unwanted())} still runs, although all "
                "other nodes know a later incarnation"
            )
        raise self.world.stalled(
            "liveness",
            f"after the faults a majority must elect a leader, commit and converge, but {', '.join(sorted(majority))} "
            "did not",
        )

    def _stop_faults(self) -> None:
        network = self.world.network
        self.world.quiet = True
        network.cut_until.clear()
        network.down_until = 0
        for link in sorted(network.clogged, key=str):
            network.unclog(link)

    def _kill_all(self) -> None:
        """Kill all processes and drop all frames: the disks alone must be enough to recover.

        This also ensures that no membership change arrives later.
        """
        for client in self.world.clients:
            client.crash()
        for link in self.world.network.links.values():
            link.inbox.clear()
            link.stream.epoch += 1
        for process in self.world.processes.values():
            if process.node is not None:
                process.kill(None)

    def _restore(self, majority: list[str], bridged: str | None) -> None:
        """Start or repair the majority's processes, and kill the others except `bridged`, a partly cut off leader."""
        for id, process in self.world.processes.items():
            process.rows.full = process.rows.failing = False
            process.paused_until = 0
            process.disk_us = 300
            process.apply_us = 0
            for finish in process.applies:
                self.world.after(MS, finish)
            if id == bridged:  # With a slow clock it would notice too late that it has no quorum.
                process.set_rate(1.0)
                process.wake()
            elif id not in majority and not process.outdated:
                if process.node is not None:
                    process.kill(None)
                process.incarnation += 1
            elif process.node is None:
                process.repair_disk()
                process.boot()
            else:
                process.set_rate(1.0)
                self.world.after(MS, process.complete)  # The disk is fast again.
                process.wake()

    def _recovers(self, chosen: list[NodeProcess], client: GroupClient, limit: int) -> bool:
        """Return whether a read and then a write succeed, and all groups converge, within the time and event limits."""
        world, companions = self.world, self.world.companions
        key = f"c{KEYS}"
        future = client.propose({"op": "get", "key": key})  # A leader must serve reads even before the first write.
        written = False
        asked = chosen[0].node
        adds: dict[str, Future] = {group: companions.add(chosen[0], group) for group in self.plan.companions}
        most = world.report.events + _EVENTS
        while world.now < limit and world.queue and world.report.events < most:
            before = world.now
            world.step()
            may_retry = world.now > before  # A node may refuse immediately, and retries must not stall the clock.
            for group, add in adds.items():  # Retry proposals that failed or were lost in a restart of the node.
                if chosen[0].node is not asked or (may_retry and add.done() and add.exception(0) is not None):
                    adds[group] = companions.add(chosen[0], group)
            asked = chosen[0].node
            if not future.done():
                continue
            if future.exception(0) is not None:  # The request's own deadline passed first: retry.
                future = client.propose({"op": "add", "key": key, "value": 1} if written else {"op": "get", "key": key})
            elif not written:
                written, future = True, client.propose({"op": "add", "key": key, "value": 1})
            elif (
                world.converged(chosen)
                and all(companions.agree(chosen, *each) for each in adds.items())
                and not self._unwanted()
            ):
                return True
        return False

    def _unwanted(self) -> list[str]:
        """Return the nodes that should have stopped but still run: on an outdated disk, or replaced by a running copy.

        A node that is waiting to be added may run: it sends nothing until it receives a message, and it receives none.
        """
        members = self.world.newest()[0].disk.members().members()
        older = [each for each in self.world.processes.values() if each.outdated]
        running = [each for each in (*older, *self.world.originals) if each.node is not None]
        return [each.id for each in running if each.id in members or each.driver().raft.configuration.voters]

    def is_bereft(self) -> bool:
        """Return whether the faults have made it impossible for any majority to recover.

        That happens if only a lost disk and a witness held the newest entries, or if a disk was lost during a demotion,
        after which all other voters are needed.
        """
        newest, known = self.world.newest()
        members, lost = newest.disk.members(), any(each.lost for each in self.world.processes.values())
        voters = [each for each in known if members.is_voter(each.id)]  # A learner cannot lead, even with all entries.
        if lost and voters and max(voters, key=self.world.rank).id in self.plan.witnesses:
            return True
        return bool(members.voters) and not is_quorum(members, {each.id for each in known})

    def _majority(self) -> list[str]:
        fitting = [each.id for each in self.world.newest()[1]]
        return self.random.sample(fitting, len(self.plan.ids) // 2 + 1)

    def _check_divergence(self, chosen: list[NodeProcess], client: GroupClient) -> None:
        """Check that digests expose a replica whose state a fault has changed, before many more entries are applied."""

        def is_named() -> bool:
            return any(
                each.node is not None and each.driver().divergences.known for each in self.world.processes.values()
            )

        def exists() -> bool:
            return any(each.node is not None and each.machine().flipped for each in chosen)

        leader = self.world.leading()
        members = leader.driver().raft.configuration.members() if leader is not None else []
        comparable = [
            each
            for each in chosen
            if each.node is not None and each.id in members and each.id not in self.plan.witnesses
        ]
        if self.plan.settings.digest_entries and "diverge" in self.plan.faults and not exists() and comparable[1:]:
            # Any replica that a fault changed earlier has since restarted or loaded another state, so change one now.
            changed = self.random.choice(comparable)
            if self.plan.has_alarms:
                self.world.parked.wait_for_long(changed)
            self.world.faults.processes.diverge(changed)
        limit = self.world.now + 40 * self.plan.settings.election_timeout_ms * MS
        future = None
        while exists() and not is_named():
            if future is None or future.done():
                future = client.propose({"op": "add", "key": f"c{KEYS}", "value": 1})
            if self.world.now > limit:
                raise Violation(
                    "divergence: digests must expose an altered state, but no node has reported that of "
                    f"{[each.id for each in chosen if each.node is not None and each.machine().flipped]} within 40 "
                    "election timeouts"
                )
            self.world.step()

    def _majority_of_the_newest(self) -> list[str]:
        """Return a quorum that can elect the node with the newest log, according to that node's configuration."""
        newest, known = self.world.newest()
        members = newest.disk.members()
        if not members.is_voter(newest.id) or self.random.random() < 0.3:
            return [each.id for each in known]
        chosen = [newest.id]
        # Prefer the nodes with the oldest logs, which may not know yet that they are voters.
        for each in sorted(known, key=lambda each: (each.disk.members().is_voter(each.id), each.disk.last)):
            id = each.id
            if id not in chosen and not is_quorum(members, set(chosen)):
                chosen.append(id)
        return chosen

    def _bridged(self, majority: list[str]) -> str | None:
        """Sometimes keep a leader running outside the majority, connected to only one of its nodes, and return its id.

        That leader must not prevent the majority from recovering.  `majority` is changed in place to exclude it.
        """
        leading = [each.id for each in self.world.leaders()]
        if not leading or len(self.plan.ids) < 4 or self.random.random() < 0.5:
            return None
        bridged = leading[-1]
        if bridged in majority:
            majority[majority.index(bridged)] = self.random.choice([id for id in self.plan.ids if id not in majority])
        for id in self.plan.ids:
            if id not in (bridged, majority[0]):
                self.world.network.cut_until[bridged, id] = self.world.network.cut_until[id, bridged] = NEVER
        return bridged
