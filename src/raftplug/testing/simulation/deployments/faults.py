"""The faults of a deployment.  Restarts follow one another; partitions last while later faults happen."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import Any, Final

from raftplug._base.constants import PIECE
from raftplug._base.statuses import Status
from raftplug.testing.simulation.deployments.editions import POISON
from raftplug.testing.simulation.deployments.host import TIMEOUT_MS, Host
from raftplug.testing.simulation.deployments.load import Load
from raftplug.testing.simulation.deployments.operator import Operator
from raftplug.testing.simulation.deployments.scenarios import Promise
from raftplug.testing.simulation.deployments.stage import Stage
from raftplug.testing.simulation.plan import MS

FAULTS: Final = {
    "edit": "a node starts with another edition",
    "stop": "a node stops cleanly",
    "kill": "a node is killed",
    "power_loss": "a node loses power",
    "blackout": "all nodes lose power",
    "outcome_write": "writes of a node's outcome file fail",
    "lose_disk": "a node rejoins with an empty disk",
    "lose_author": "the only node that has saved the state under two editions loses its disk",
    "stop_unsealed": "a leader is cut off before its seal is committed, and all nodes stop",
    "stop_quorum": "a quorum stops cleanly under load and returns with another edition, while the others are away",
    "mid_patch": "a member that copies the changed rows, or their donor, ends before they are saved",
    "rollout": "all nodes get another edition",
    "canary": "one node gets a generated edit",
    "refactoring": "an edit that keeps the program's meaning is rolled out",
    "refusal": "a node refuses a refactoring",
    "correction": "an edit is deployed again with other values",
    "rollback": "an edit is taken back",
    "away": "a member stays down while the others stop cleanly and start with an edit",
    "remove": "a member is removed during a rollout",
    "skip": "an entry stops every replica, and is skipped",
    "partition": "a minority is cut off from the other nodes",
    "lose_replies": "a client receives nothing, and retries",
    "transfer": "a leader hands over",
    "drop": "a frame is lost",
    "delay": "a frame is late",
    "duplicate": "a frame is repeated",
    "reorder": "a frame is overtaken",
    "upgrade": "a new version is rolled out, corrected or rolled back",
    "code_supplied": "an operator starts the code that a node names",
}
_ENDS: Final = ("stop", "kill", "power_loss")
_SKIP_ROUNDS: Final = 5  # `raftplug skip` must be repeated for a node that lacked the entry, or its record.


class Faults:
    """Injects the faults that the scenario allows."""

    def __init__(self, stage: Stage, hosts: list[Host], load: Load, operator: Operator) -> None:
        self._stage, self._hosts, self._load, self._operator = stage, hosts, load, operator
        self._choice, self._scenario = stage.random.choice, stage.setup.scenario
        self._ends = [name for name in self._scenario.faults if name in _ENDS]

    def inject(self, name: str | None) -> None:
        """Wait a while, perhaps until just after an answer, and inject this fault or any."""
        stage, choice, answers = self._stage, self._choice, self._load.history.answers
        stage.wait(choice((0, 20, 300, 1_000)))
        if choice((False, True)):
            wanted = len(answers) + choice((1, 3))
            self._load.burst(6)
            stage.wait(1_500, lambda: len(answers) >= wanted)
        host = choice(choice((self._hosts, [*filter(Host.leads, self._hosts)] or self._hosts)))
        others = [each for each in self._scenario.faults if each not in _ENDS]
        name = name or choice(["restart"] * 7 + ["partition", "partition", "lose_replies", "transfer", *others])
        getattr(self, f"_{name}")(host)

    def end(self, host: Host) -> None:
        """End a process in any way that the scenario allows."""
        name = self._choice(self._ends)
        if name != "stop":
            self._stage.fault(name, host.id, host.position())
        {"stop": host.stop, "kill": host.kill, "power_loss": host.lose_power}[name]()

    def _start(self, *hosts: Host) -> None:
        """Start nodes after a while.  A paced deployment edits one at a time, and mixes at most two editions."""
        self._stage.wait(self._choice((0, 50, 900)))
        running, is_paced = sorted({each.edition for each in self._hosts}), self._scenario.is_paced
        edition = self._choice(running if is_paced and len(running) > 1 else self._stage.setup.editions)
        for host in hosts:
            host.start(edition if host is hosts[0] or not is_paced else None)
        if "power_loss" not in self._ends:
            self._stage.wait(1)  # A kill before the first turn leaves the record incomplete, as a power loss does.
        if is_paced:
            self._operator.await_ready(*hosts)

    def _others(self, host: Host, count: int) -> list[Host]:
        return self._stage.random.sample([each for each in self._hosts if each is not host], count)

    def _voters(self) -> list[str]:
        return [each.id for each in self._hosts if each.id in self._stage.setup.voters]

    def _restart(self, host: Host) -> None:
        count = 0 if self._scenario.is_paced else self._choice((0, self._stage.random.randrange(len(self._hosts))))
        hosts = [host, *self._others(host, count)]
        for each in hosts:
            self.end(each)
        self._start(*hosts)

    def _blackout(self, host: Host) -> None:
        self._stage.fault("blackout")
        for each in self._hosts:
            each.lose_power()
        self._start(host, *self._others(host, len(self._hosts) - 1))

    def _outcome_write(self, host: Host) -> None:
        self._stage.fault("outcome_write", host.id)
        host.file.is_full = True
        self._load.burst(6)
        self._stage.wait(self._choice((10, 500)))
        if restarts := self._choice((False, True, True)):
            self.end(host)
        host.file.is_full = False
        if restarts:
            self._start(host)

    def _lose_disk(self, host: Host) -> None:
        voters = self._voters()
        if len(voters) > 2 and host.id in voters and not host.is_witness and all(map(self._knows_disks, self._hosts)):
            self._stage.fault("kill", host.id, host.position())
            host.kill()
            # A witness never leads, so entries that only it holds would block every election.
            if not self._stage.setup.witnesses or self._operator.serves():
                self._stage.fault("lose_disk", host.id)
                host.new_disk(joins=True)
            self._start(host)

    def _lose_author(self, host: Host) -> None:
        setup, others = self._stage.setup, self._others(host, len(self._hosts) - 1)
        if (
            len(self._voters()) < 3
            or setup.witnesses
            or not host.leads()
            or not all(map(self._knows_disks, self._hosts))
        ):
            return
        self._stage.fault("lose_author", host.id)
        self._operator.serves()
        for each in others:
            each.kill()
        host.stop()
        edition = self._other_edition(host)
        for each in self._hosts:
            each.start(edition)
        if host.node is not None:
            host.driver().tap(lambda send: lambda to, kind, body: None if kind == PIECE else send(to, kind, body))
        self._stage.poll(5_000, self._operator.serves)
        host.kill()
        host.new_disk(joins=True)
        host.start()

    def _other_edition(self, host: Host) -> str:
        running = sorted({each.edition for each in self._hosts} - {host.edition})
        return self._choice(running or [each for each in self._stage.setup.editions if each != host.edition])

    def _rollout(self, host: Host) -> None:
        """Go on at the pace of readiness, with the leader last and just after an answer."""
        edition = self._other_edition(host)
        self._stage.fault("rollout", edition)
        for each in sorted(self._hosts, key=Host.leads):
            if each.edition != edition:
                self._operator.serves()
                self.end(each)
                each.start(edition)
                self._operator.await_ready(each)

    def _stop_unsealed(self, host: Host) -> None:
        if self.stop_before_seal(host):
            self._start(host, *self._others(host, len(self._hosts) - 1))

    def stop_before_seal(self, host: Host) -> bool:
        """Stop all nodes if this one leads, and soon has outcomes that wait for a seal; return whether it had."""
        stage, others = self._stage, self._others(host, len(self._hosts) - 1)
        self._load.burst(6)
        if not (host.leads() and stage.wait(100, lambda: host.node and host.driver().standing.has(Status.UNSEALED))):
            return False
        stage.fault("stop_unsealed", host.id)
        stage.network.cut_links([(host.id, each.id) for each in others], 1_000 * MS)
        for each in (*others, host):
            each.stop()
        return True

    def spare(self) -> Host | None:
        """Return a member without which the others have a quorum, if there is one."""
        voters = self._voters()
        has_spare = len(voters) > 2 and not self._stage.setup.witnesses
        spares = [each for each in self._hosts if has_spare or each.id not in voters]
        return self._choice([*spares, *filter(Host.leads, spares)] or [None])

    def _remove(self, _: Host) -> None:
        """A member ends for good just after an answer, and the others start with another edition."""
        if (host := self.spare()) is None or not all(map(self._knows_disks, self._hosts)):
            return
        self._operator.serves()
        edition, others = self._other_edition(host), self._others(host, len(self._hosts) - 1)
        for each in (host, *others):
            self.end(each)
        for each in others:
            each.start(edition)
        self.dismiss(host)

    def dismiss(self, host: Host) -> None:
        """Remove a member that is down."""
        self._stage.fault("remove", host.id)
        self._hosts.remove(host)
        if not self._stage.poll(5_000, partial(self._operator.removes, host)):
            if self._scenario.promise is Promise.NAMES_CODE:
                self._operator.supply_code()
            self._operator.expect(f"the removal of {host.id}", partial(self._operator.removes, host))

    def _stop_quorum(self, host: Host) -> None:
        stage, operator, choice = self._stage, self._operator, self._choice
        if self._scenario.promise is not Promise.HEALS:
            return
        stage.fault("stop_quorum")
        was_quiet, stage.quiet = stage.quiet, True
        stage.network.cut_until.clear()
        operator.roll_out(host.edition)
        edition, voters = self._other_edition(host), [each for each in self._hosts if each.id in stage.setup.voters]
        away = stage.random.sample(voters, (len(voters) - 1) // 2)
        ends = {each: choice(("stop", "kill", "lose_power")) if each in away else "stop" for each in self._hosts}
        self._load.is_on = True
        if stage.setup.witnesses:  # A witness never leads, so the replica that stays must have all entries.
            getattr(away[0], ends.pop(away[0]))()
            operator.expect("a write with a member away", operator.serves)
        steps = [self._ending(each, how, choice((0, 0, 4, 20, 100, 300))) for each, how in ends.items()]
        while steps := [each for each in steps if next(each, False)]:
            self._load.burst(choice((0, 0, 1)))
            stage.wait(5)
        for each in self._hosts:
            if each not in away:
                each.start(edition)
        operator.expect("a write by a quorum that has stopped cleanly", operator.serves)
        stage.quiet = was_quiet
        self._start(*away)

    def _ending(self, host: Host, how: str, pauses: int) -> Iterator[bool]:
        yield from [True] * pauses
        if how == "stop":
            yield from (True for _ in host.stopping())
        else:
            getattr(host, how)()

    def _mid_patch(self, host: Host) -> None:
        def copies() -> list[tuple[Host, Any]]:
            installers = ((each, each.driver().installer) for each in self._hosts if each.node)
            found = ((each, installer.coming or installer.loading) for each, installer in installers)
            return [(each, install.copied_from) for each, install in found if install and install.is_patch]

        self._load.burst(12)
        if self._stage.wait(2_000, copies):
            copier, donor = self._choice(copies())
            host = self._choice([copier, *(each for each in self._hosts if each.id == donor)])
            self._stage.fault("mid_patch", host.id)
            self._stage.wait(self._choice((0, 0, 3, 30, 100)))
            self.end(host)
            self._start(host)
        self._operator.compare()

    def _knows_disks(self, host: Host) -> bool:
        """Whether a node knows every voter by its present disk: only then does Raft survive the loss of one."""
        if host.node is None or host.driver().applied < host.driver().raft.configuration_index:
            return False
        members = host.driver().raft.configuration
        return not members.outgoing and all(
            each.id in members.voters and members.directory_ids.get(each.id) == each.directory_id
            for each in self._hosts
            if each.id in self._stage.setup.voters
        )

    def _skip(self, host: Host) -> None:
        """Propose poison; then stop the replicas, mark it and start them, while one fails at it or waits for marks."""
        stage, operator = self._stage, self._operator
        may_stop = self._scenario.promise is not Promise.HEALS and len({each.edition for each in self._hosts}) > 1
        if may_stop or not all(map(operator.is_ready, self._hosts)) or not host.leads():
            return
        stage.fault("skip", host.id)
        stage.wait(TIMEOUT_MS, self._load.write(host, POISON).done)
        for _ in range(_SKIP_ROUNDS):
            operator.expect("a stop at the entry, or progress", lambda: self._is_past_poison() or self._is_poisoned())
            if not self._is_poisoned():
                return
            for each in operator.replicas:
                each.stop()
                each.mark_poison()
            for each in operator.replicas:
                each.start()
        raise operator.stalled("the entry to be skipped")

    def _is_past_poison(self) -> bool:
        return self._operator.serves() and all(map(self._operator.is_ready, self._hosts))

    def _is_poisoned(self) -> bool:
        return any(POISON in each.failure or "entry_held" in each.problems() for each in self._hosts)

    def _partition(self, host: Host) -> None:
        few = [each.id for each in (host, *self._others(host, self._choice((0, len(self._hosts) // 5))))]
        links = [(each.id, id) for each in self._hosts if each.id not in few for id in few]
        time_ms = self._choice((300, 1_000, 2_500))
        self._stage.fault("partition", *few, time_ms)
        self._stage.network.cut_links(links + [(target, source) for source, target in links], time_ms * MS)

    def _lose_replies(self, host: Host) -> None:
        client = self._choice(self._load.clients)
        self._stage.fault("lose_replies", client.id)
        self._stage.network.cut_links([(each.id, client.id) for each in self._hosts], 1_500 * MS)

    def _transfer(self, host: Host) -> None:
        for each in filter(Host.leads, self._hosts):
            self._stage.fault("transfer", each.id)
            each.transfer()
