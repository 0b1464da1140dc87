"""Simulated operator actions: membership changes, snapshots, key rotation and leadership transfers."""

from __future__ import annotations

from typing import Any

from raftplug.base.ids import Id
from raftplug.base.operations import operation_of
from raftplug.core import Future
from raftplug.errors import OutcomeUnknown
from raftplug.testing.simulation.faults.kind import Kind
from raftplug.testing.simulation.keys import CLIENTS
from raftplug.testing.simulation.plan import MS
from raftplug.testing.simulation.report import Violation
from raftplug.testing.simulation.world import World


class Operators(Kind):
    """Sends operators' requests through one of the simulated clients."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._changes: dict[Future, int] = {}  # When each possibly unfinished membership change was requested.

    def do_change_members(self) -> None:
        """Request a random membership change, after starting the affected node if it is down."""
        leading = self.world.leaders()
        if not leading or self.world.originals or any(each.displaced for each in self.world.processes.values()):
            return
        members = leading[-1].configuration
        id = self.random.choice([*self.plan.ids, *self.plan.witnesses])
        strangers = [id for id in self.plan.ids if not members.is_voter(id)]
        if strangers and self.is_ending() and self.random.random() < 0.5:
            id, action = self.random.choice(strangers), "add"
        elif id in members.learners:
            action = self.random.choice(("promote", "remove"))
        elif members.is_voter(id):
            few = len(members.voters) < 2 + (self.random.random() < 0.5)  # One of two voters may be removed as well.
            action = "add" if few else self.random.choice(("remove", "demote"))
        else:
            action = self.random.choice(("add", "add", "learn"))
        if id in self.plan.witnesses:  # Only fixed nodes become witnesses, since a disk belongs to one role.
            action = "witness" if action in ("add", "learn") else self.random.choice((action, "remove"))
        self.world.fault("change_members", action, id)
        self.world.processes[id].boot_if_down()
        self.ask("members", [action, [id]])

    def is_ending(self) -> bool:
        """Return whether the fault phase is due to end during an upcoming membership change."""
        return self.plan.ends_in_change and 2 * self.world.report.events > self.world.events and not self.world.quiet

    def may_be_changing(self) -> bool:
        """Return whether a membership change may be in progress."""
        return any(self.world.now - at < 4_000 * MS for at in self._changes.values())

    def do_operator_snapshot(self) -> None:
        target = self.random.choice(self.plan.ids)
        self.world.fault("operator_snapshot", target)
        self.snapshot(target)

    def do_rotate_keys(self) -> None:
        if self.world.originals:  # An operator does not know the original of a copied directory.
            return
        id = self.world.keys.advance()
        self.world.fault("rotate_keys", id)
        if id == CLIENTS:
            for client in self.world.clients:
                client.crash()
        elif self.world.processes[str(id)].node is not None:
            self.world.processes[str(id)].kill(self.down_for())

    def do_transfer_leadership(self) -> None:
        target = self.random.choice([None, self.random.choice(self.plan.ids)])
        self.world.fault("transfer_leadership", target)
        self.ask("transfer", [target])

    def snapshot(self, node: Id) -> None:
        """Make a node take a snapshot: first ask for its applied index, then for a snapshot at that index."""
        found = self.ask("snapshot", [None], node)

        def ask_there(index: int) -> None:
            self.ask("snapshot", [index], node)

        def ask_again(_: Future) -> None:
            if found.exception(0) is None and found.result(0)[1] is None:
                self.world.after(1, ask_there, found.result(0)[0])

        found.add_done_callback(ask_again)

    def ask(self, operation: str, arguments: list[Any], to: Id | None = None) -> Future:
        """Send an operator's request to the group, or to the node `to`, and return its future.

        Membership changes and transfers also get the group's current state, such as its configuration index or term.
        """
        client, future = self.random.choice(self.world.clients), Future()
        leading = self.world.leading()
        driver = leading.driver() if leading is not None else None
        asked = arguments
        if operation == "members":
            self._changes[future] = self.world.now
            future.add_done_callback(lambda _: self._check_change(arguments, future))
            index = driver.raft.configuration_index if driver is not None else 0
            # Force half of the changes, since even a change that loses the quorum must be safe.
            asked = [f"force:{arguments[0]}" if self.random.random() < 0.5 else arguments[0], arguments[1], index]
        elif operation == "transfer":
            asked = [*arguments, *((driver.raft.term, driver.inspect().transfers) if driver is not None else (0, 0))]
        deadline = self.world.now + 3_000 * MS
        client.deadlines.add(f"a request for {operation}", future, deadline)
        request = operation_of(operation, asked)
        if request is None:
            raise ValueError(f"no operation {operation} with {asked}")
        client.loop.requester.ask(request, future, deadline, to)
        client.turn()
        return future

    def _check_change(self, arguments: list[Any], answer: Future) -> None:
        """Check that the configuration in the response to a membership change reflects that change."""
        error = answer.exception(0)
        if not isinstance(error, OutcomeUnknown):
            del self._changes[answer]
        if error is not None:
            return
        action, (id,) = arguments
        if action == "remove" and self.world.may("come_back"):
            self.world.after(self.random.choice((1, 20, 200)) * MS, self.world.faults.directories.come_back, id)
        voters, outgoing, learners, joining, _, _ = answer.result(0)
        votes, learns = id in voters or id in outgoing, id in learners
        made = {
            "remove": not votes and not learns,
            "demote": learns and not votes,
            "learn": learns and not votes,
            "promote": votes or id in joining,
            "add": votes or id in joining,
            "witness": votes or id in joining,
        }
        if not made[action]:
            text = (
                f"members: a response must reflect its change, but `{action} {id}` returned voters {voters}, outgoing "
                f"{outgoing}, learners {learners} and joining {joining}"
            )
            self.world.raise_soon(Violation(text))
