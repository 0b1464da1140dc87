"""The scenario "migrations": rolls out versions that have a `migrate`, under load, with crashes and rollbacks.

journals.py checks that no method runs on the state of another version.  A group could meet that rule by answering
nothing, so this script also checks that:

- the group serves as long as a quorum is running and one of its voters has the old code;
- no client call fails during a rollout that follows the manual;
- the indexes are right, and the one that `migrate` keeps answers throughout such a rollout;
- a member that stays down delays the new version only for the stated time, and `status` warns of that beforehand.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from itertools import count
from random import Random
from typing import Any, Final

from raftplug.base.constants import LINEARIZABLE
from raftplug.classes.calls import FIND
from raftplug.core import Future
from raftplug.testing.simulation.deployments.conversions import Schema
from raftplug.testing.simulation.deployments.editions import Kind
from raftplug.testing.simulation.deployments.host import Host
from raftplug.testing.simulation.deployments.journals import CLIENT_TIMEOUT_MS, Depositors
from raftplug.testing.simulation.deployments.load import Load
from raftplug.testing.simulation.deployments.operator import Operator
from raftplug.testing.simulation.deployments.stage import Stage
from raftplug.testing.simulation.plan import MS
from raftplug.testing.simulation.report import Violation

_ROUNDS: Final = (1, 1, 1, 2)  # The number of rounds is drawn from these.
# How long a migration waits for a member that is down.  The default would be costly to simulate.
_SHORT_WAIT_MS: Final = 2_000


class Migrations:
    """Runs the scenario's rounds.  Each round takes all nodes from the old release to a new one that is in effect."""

    def __init__(self, stage: Stage, hosts: list[Host], load: Load, operator: Operator) -> None:
        self._stage = stage
        self._hosts = hosts
        self._load = load
        self._operator = operator
        self._choice = stage.random.choice
        self._callers = Depositors(stage, operator.replicas, load)
        self._voters = [host for host in operator.replicas if host.id in stage.setup.voters]
        # A separate generator, so that a seed keeps its edits when a change in raftplug alters the order of events.
        self._author = Random(f"{stage.report.seed} migrations")
        self._numbers = count()
        self._has_warned = False
        self._schema = Schema()
        if self._author.choice((False, True)):  # Begin with a `migrate` that already has an earlier step.
            self._schema = self._schema.edited(self._author)
        self._schemas = {self._schema.version: self._schema}
        self._old = self._new = self._install(self._schema)

    def play(self) -> None:
        """Play all rounds."""
        rollouts = [self._by_the_manual, self._with_crashes, self._after_rollback, self._after_bug, self._at_once]
        # A witness never leads, so entries that only it and the missing node hold block every election.
        if len(self._voters) > 2:
            rollouts += [self._by_the_manual, self._with_crashes, self._without_member, self._without_member]
        if len(self._voters) > 1:
            rollouts += [self._with_kills, self._with_kills]
        self._bootstrap_group()
        for round in range(self._author.choice(_ROUNDS)):
            version = self._schema.version
            self._edit()
            # In a later round, the previous sweep may not have ended.
            self._callers.keeps_index = not round and self._schema.version == version + 1
            roll_out = self._author.choice(rollouts)
            self._stage.fault("upgrade", self._new, roll_out.__name__.replace("_", " ").strip())
            self._callers.is_on = True
            roll_out(self._author.sample(self._hosts, len(self._hosts)))
            self._finish()

    def _install(self, schema: Schema) -> str:
        """Import a version of the class as a new release, and return the release's name."""
        release = f"release_{next(self._numbers)}"
        self._stage.editions.install(release, {release: schema.source()})
        self._stage.note(f"module {release}:\n{schema.source()}")
        return release

    def _bootstrap_group(self) -> None:
        for host in self._hosts:
            host.edition = self._old
            host.start()
        self._await_ready(*self._hosts)
        self._operator.expect("the first write", self._serves)
        if self._stage.setup.kind is Kind.KEYED:
            self._operator.expect("an object that no later call changes", partial(self._serves, "cold"))

    def _edit(self) -> None:
        """Generate and import the next release, which is sometimes two versions ahead."""
        for _ in range(self._author.choice((1, 1, 1, 2))):
            self._schema = self._schema.edited(self._author)
            self._schemas[self._schema.version] = self._schema
        self._old = self._new
        self._new = self._install(self._schema)
        if self._stage.setup.kind is Kind.KEYED:
            self._callers.keys.append(f"since_{self._new}")  # An object that is created during the rollout.

    def _by_the_manual(self, hosts: list[Host]) -> None:
        """Restart the nodes one by one, with no network faults.  No client call may fail until the round ends."""
        self._stage.quiet = True
        self._callers.may_fail = False
        for host in sorted(hosts, key=lambda host: host in self._voters):  # Only a voter can lead with the old code.
            self._deploy(host, self._new)

    def _with_crashes(self, hosts: list[Host]) -> None:
        for host in hosts:
            self._deploy(host, self._new, meanwhile=self._disturb)

    def _with_kills(self, hosts: list[Host]) -> None:
        """Roll out node by node, but crash the last voter with the old code, and perhaps others, before its restart."""
        self._stage.quiet = True
        *others, last = sorted(hosts, key=lambda host: host in self._voters)
        for host in [*others, last]:
            if host is last or self._choice((False, True)):
                self._crash(host)
            self._deploy(host, self._new)

    def _after_rollback(self, hosts: list[Host]) -> None:
        """Deploy to some nodes, but not to all replicas, and roll that back.  Then deploy to all nodes together."""
        spared = self._choice(self._operator.replicas)
        edited = [host for host in hosts if host is not spared][self._choice((0, 0, 1)) :]
        for host in edited:
            self._deploy(host, self._new, meanwhile=self._disturb)
        is_late = len(self._voters) > 2 and self._choice((False, True))
        if is_late:  # The rollback begins while calls wait for the last member.
            self._stop(spared)
            self._stage.wait(self._choice((100, 1_500)))
            spared.start()
            self._await_ready(spared)
            self._expect_service()
        self._roll_back(edited)
        self._at_once(hosts)

    def _after_bug(self, hosts: list[Host]) -> None:
        """Roll out a `migrate` that raises, to a canary and then to all.  Then correct it, perhaps after a rollback."""
        faulty = self._install(self._schema.with_bug())
        canary = self._choice(self._voters)
        if len(self._voters) > 1:
            self._stop(canary)
            canary.start(faulty)
            self._operator.expect(
                "a failed trial", lambda: "in a trial" in canary.problems().get("migration_failed", "")
            )
            if canary.status()["ready"]:
                raise Violation(
                    f"trial: a node whose `migrate` fails its trial run must not be ready, but {canary.id} is"
                )
            self._expect_service()
            self._deploy(canary, self._old)
        self._at_once(hosts, faulty)
        self._operator.expect("migration_failed", partial(self._reports, "migration_failed"))
        if self._choice((False, True)):
            self._roll_back(hosts)
        self._stage.fault("correction", self._new)
        for host in hosts:
            self._deploy(host, self._new)

    def _at_once(self, hosts: list[Host], release: str = "") -> None:
        for host in hosts:
            self._stop(host)
        for host in hosts:
            host.start(release or self._new)

    def _without_member(self, hosts: list[Host]) -> None:
        """Roll out while one member goes down partway through, and stays down until the new version is in effect."""
        plan = self._stage.plan
        self._stage.plan = replace(plan, settings=replace(plan.settings, migration_wait_ms=_SHORT_WAIT_MS))
        self._watch_for_warning()
        away, *others = hosts
        position = self._choice((0, 1, len(others), len(others)))
        for host in others[:position]:
            self._deploy(host, self._new)
        is_killed = self._choice((False, False, True))
        self._stage.fault("away", away.id)
        if is_killed:
            self._crash(away)
        else:
            self._stop(away)
        for host in others[position:]:
            self._expect_service()
            self._deploy(host, self._new)
        self._stage.plan = plan

        def needs_member() -> bool:
            # The killed member may be the only one that has the state behind the last answers it gave.
            return is_killed and position > 0 and self._reports("code_needed")

        self._operator.expect("migration_waiting", lambda: self._has_warned or needs_member())
        self._operator.expect(f"the version without {away.id}", lambda: self._is_migrated() or needs_member())
        if not self._is_migrated():
            self._stage.fault("code_supplied", away.id, self._old)
            away.start()
            self._await_ready(*hosts)
        self._operator.expect("a write", self._serves)
        if away.node is None and self._choice((False, True)):
            away.start()  # Its old code must not determine any call's outcome now.
            self._stage.wait(300)
        self._deploy(away, self._new)

    def _watch_for_warning(self) -> None:
        """Poll `status` until it says that the version waits for a member, or the version is in effect."""
        self._has_warned = self._reports("migration_waiting")
        if not self._has_warned and not self._is_migrated():
            self._stage.after(300 * MS, self._watch_for_warning)

    def _roll_back(self, hosts: list[Host]) -> None:
        self._stage.fault("rollback", self._old)
        for host in self._stage.random.sample(hosts, len(hosts)):
            self._deploy(host, self._old)

    def _deploy(self, host: Host, release: str, meanwhile: Callable[[], object] = bool) -> None:
        """Restart a node gracefully with a release, and wait until it is ready."""
        self._stop(host)
        self._stage.wait(self._choice((0, 20, 100, 500)))
        host.start(release)
        self._await_ready(host)
        meanwhile()
        self._stage.wait(self._choice((0, 0, 0, 200, 600)))
        self._expect_service()

    def _begin_calls(self) -> None:
        """Begin some calls, so that they are in flight at the next fault."""
        for _ in range(self._choice((1, 3))):
            self._callers.call()
        self._stage.wait(self._choice((0, 2, 20)))

    def _stop(self, host: Host) -> None:
        self._begin_calls()
        has_led = host.leads()
        host.stop()
        if has_led and not self._callers.may_fail and len(self._voters) > 2:
            before_election_ms = self._stage.plan.settings.election_timeout_ms // 2
            if not self._stage.wait(before_election_ms, lambda: any(map(Host.leads, self._hosts))):
                raise self._operator.stalled(f"{host.id} to hand over at its stop")

    def _crash(self, host: Host) -> None:
        self._begin_calls()
        fault, end = self._choice((("kill", host.kill), ("power_loss", host.lose_power)))
        self._stage.fault(fault, host.id, host.position())
        end()

    def _disturb(self) -> None:
        """Transfer leadership, or crash a node and restart it with the same code."""
        host = self._choice([*self._hosts, *filter(Host.leads, self._hosts)])
        if host.leads() and self._choice((False, False, True)):
            self._stage.fault("transfer", host.id)
            host.transfer()
            return
        self._crash(host)
        self._stage.wait(self._choice((0, 20, 100, 1_200)))
        host.start()
        self._await_ready(host)

    def _await_ready(self, *hosts: Host) -> None:
        for host in hosts:
            self._operator.expect(f"{host.id} to be ready", partial(self._is_ready, host))

    def _is_ready(self, host: Host) -> bool:
        """Return whether a restarted node meets the manual's conditions for continuing the rollout."""
        row = host.status()
        leader = next(filter(Host.leads, self._hosts), None)
        if leader is None or not row.get("ready"):
            return False
        return row["applied"] >= leader.status()["commit"] or "code_differs" in host.problems()

    def _reports(self, problem: str) -> bool:
        return any(problem in host.problems() for host in self._hosts)

    def _is_migrated(self) -> bool:
        running = [host for host in self._operator.replicas if host.node]
        return all(host.status()["machine_version"] == self._schema.version for host in running)

    def _succeeds(self, future: Future) -> bool:
        return self._stage.wait(CLIENT_TIMEOUT_MS, future.done) and future.exception(0) is None

    def _serves(self, key: str = "book") -> bool:
        return self._succeeds(self._callers.deposit(self._load.clients[0], key))

    def _expect_service(self) -> None:
        if any(host.node and host.edition == self._old for host in self._voters):
            self._operator.expect("a write while a voter has the old code", self._serves)

    def _finish(self) -> None:
        """Wait for the new version to take effect, and check all answers so far against every replica."""
        expect = self._operator.expect
        self._await_ready(*self._hosts)
        expect("the version to take effect", self._is_migrated)
        expect("a write after the rollout", self._serves)
        self._callers.is_on = False
        expect("the end of all calls", lambda: not self._callers.waiting)
        for key in list(self._callers.accounts):
            for host in self._operator.replicas:
                expect(f"{key} at {host.id}, with all its timers run", partial(self._audit, host, key))
        self._callers.may_fail = True
        self._stage.quiet = False

    def _audit(self, host: Host, key: str) -> bool:
        """Check one object's journal at one replica.  Return False if the check must be repeated later."""
        account = self._callers.accounts[key]
        answered = len(account.answers)
        read = self._load.send(host, LINEARIZABLE, ["audit"], key)
        if not self._succeeds(read) or len(account.answers) > answered:  # The journal may lack a later answer's row.
            return False
        journal, statement = read.result(0)
        account.answers.append((statement, None))
        account.check(journal, self._schemas)
        return not account.awaits_timers(journal) and self._is_indexed(host, key, journal)

    def _is_indexed(self, host: Host, key: str, journal: list[Any]) -> bool:
        """Return whether a replica's indexes have the object's values.  A wrong index makes the audit time out."""
        if self._stage.setup.kind is not Kind.KEYED or not any(euros for _, euros, _ in journal):
            return True
        for index, value in ("euros", sum(euros for _, euros, _ in journal)), ("rows", len(journal)):
            search = self._load.send(host, LINEARIZABLE, {FIND: {"index": index, "equals": value}}, None)
            if not self._succeeds(search) or key not in search.result(0)[0]:
                return False
        return True
