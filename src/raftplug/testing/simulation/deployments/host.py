"""A node with its disk and its installed edition, under a supervisor that restarts it after a failure."""

from __future__ import annotations

import errno
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, suppress
from functools import partial
from random import Random
from tempfile import TemporaryDirectory
from typing import Any, Final

from raftplug import codec
from raftplug._base.constants import NEVER
from raftplug._base.ids import names_digest
from raftplug._machine.adapters import driven
from raftplug._util.threads import Done, Job, run_here
from raftplug.classes.keyed.machine import keyed
from raftplug.core import Future
from raftplug.errors import InvalidArgument, MachineFailed, RaftplugError
from raftplug.node.assembly import Executors
from raftplug.node.loop import NodeLoop
from raftplug.node.shutdown import LIMIT_US, Shutdown
from raftplug.replica.apply.replay import tie_to_log
from raftplug.replica.skips import mark
from raftplug.storage.outcome_file import OutcomeFile
from raftplug.storage.records import RecordStorage, entries_in
from raftplug.testing.simulation.deployments.editions import EDITS, POISON, Kind
from raftplug.testing.simulation.deployments.scenarios import Code, Setup
from raftplug.testing.simulation.deployments.stage import Stage
from raftplug.testing.simulation.disk import SimulatedRows
from raftplug.testing.simulation.host import SimulatedHost, Turns
from raftplug.testing.simulation.network import Network
from raftplug.testing.simulation.plan import GROUP, MS
from raftplug.testing.simulation.report import Violation

TIMEOUT_MS: Final = 3_000


class _File(OutcomeFile):
    """An outcome file whose writes can fail, and which knows its synced part."""

    is_full = False
    synced = 0

    def replace(self, data: bytes, durably: bool) -> None:
        if self.is_full:
            raise OSError(errno.ENOSPC, "no space left")
        super().replace(data, durably)
        self.synced = len(data) if durably else 0

    def append(self, data: bytes) -> int:
        return super().append(data[: len(data) // 2] if self.is_full else data)


class Host(SimulatedHost):
    """One member, by default of the stage's group.

    Attributes:
        failure: why its process last ended by itself, until `start`, or until it answers a read again.
        must_keep_running: whether its process has accepted its code, so that it may not end by itself any more.
    """

    def __init__(self, stage: Stage, id: str, setup: Setup | None = None, network: Network | None = None) -> None:
        super().__init__(network or stage.network, id)
        self._setup = setup or stage.setup
        self.edition, self.failure = EDITS[0], ""
        self.must_keep_running = False
        self.is_witness = id in stage.setup.witnesses
        self._stage, self._turns = stage, Turns(stage, self._turn)
        self._jobs: list[Callable[[], None]] = []
        self._restart_at = NEVER
        self._noted: dict[str, object] = {"leads": False, "problems": []}
        self._process = stage.resources.enter_context(ExitStack())
        self.new_disk(joins=False)
        self._monitor()

    def status(self) -> dict[str, Any]:
        """Return its row of `raftplug status`; empty while it is down."""
        return self.driver().status() if self.node else {}

    def problems(self) -> dict[str, str]:
        """Return the texts of its problems, by code."""
        found: dict[str, str] = {}
        for each in self.status().get("problem_details", ()):
            found[each["code"]] = found.get(each["code"], "") + each["text"]
        return found

    def needs(self) -> list[str]:
        """Return the editions that it asks for.  A text that names several does not ask for the running one."""
        text = self.problems().get("code_needed", self.failure)
        named = [each for each in self._stage.editions if each in text]
        return [each for each in named if each != self.edition] or named

    def call(self, function: Callable[..., None], *arguments: Any) -> None:
        """Call a function in the next turn, if the node is up."""
        if self.node is not None:
            self.node.call(self.driver(), function, *arguments)
            self.wake()

    def ask(self, how: str, request: Any) -> Future:
        """In the running node: "write", "wait", or read with a consistency, by a query or a function of the machine."""
        future, deadline = Future(), self._stage.now + TIMEOUT_MS * MS
        if self.node is None:
            raise Violation(f"liveness: {self.id} is down: {self.failure}")
        if how == "write":
            self.node.propose(self.driver(), codec.encode(request), future, deadline)
        elif how == "wait":
            self.call(self.driver().wait, codec.encode(request), future, deadline)
        else:
            query = request if callable(request) else lambda machine: driven(machine).query(request)
            self.call(self.driver().read, query, future, deadline, how)
        self.wake()
        return future

    def wake(self) -> None:
        self._turns.wake()

    def new_disk(self, joins: bool) -> None:
        """Install an empty disk, with which the node founds the group or joins it automatically."""
        stage, setup = self._stage, self._setup
        self.rows, self._joins = SimulatedRows(self.id), joins
        self.rows.outcome_file = self.file = _File()
        if setup.kind is Kind.KEYED:
            self._directory = stage.resources.enter_context(TemporaryDirectory(prefix="raftplug-"))
        members = stage.core.Configuration(setup.voters, learners=setup.learners, witnesses=setup.witnesses)
        self.directory_id = self._format(names_digest(GROUP, setup.voters), [GROUP], members)

    def _open(self, rows: SimulatedRows) -> RecordStorage:
        return RecordStorage(rows, self.id, entropy=self._stage.random.randbytes)

    def mark_poison(self) -> None:
        """Do what `raftplug skip` does, for each poisonous entry in the log of the stopped node."""
        rows = SimulatedRows(self.id)  # A copy, since the command does not count as a start.
        rows.put_back(self.rows.copy())
        rows.outcome_file = self.file
        storage = self._open(rows)
        stored = storage.load(GROUP, repair=True)
        assert stored is not None
        indexes = [index for index, _, _, payload in entries_in(stored) if POISON.encode() in payload]
        log, outcomes = stored.log(self._stage.core), storage.outcomes()
        tie_to_log(outcomes.of(GROUP), log, stored.repair.bound if stored.repair else 0)
        for index in indexes:
            try:
                mark(outcomes.of(GROUP), log, index)
                outcomes.store(storage.identity.past[-1])
                self._stage.note(self.id, "marks", index)
            except (InvalidArgument, OSError) as error:
                self._stage.note(self.id, "does not mark:", error)

    def start(self, edition: str | None = None) -> None:
        """Start the stopped node, by default with the edition that it had."""
        if edition not in (None, self.edition):
            self._stage.fault("edit", self.id)
        self.edition, self.failure = edition or self.edition, ""
        self.must_keep_running = False
        self._boot()

    def _boot(self) -> None:
        stage, setup = self._stage, self._setup
        stage.note(self.id, "starts", self.edition)
        self._restart_at = NEVER
        make = stage.editions.class_of(self.edition)
        noise = Random(stage.random.random()) if setup.scenario.code is Code.RANDOM else None
        executors = Executors(
            commit=partial(self._submit, setup.disk_us),
            commit_here=None if setup.disk_us else run_here,
            apply=self._apply_slowly if setup.apply_us else run_here,
        )
        try:
            self._start_node(
                self._joins,
                storage=self._open(self.rows),
                machines={GROUP: self._of_class(make) if setup.kind.is_class else make(noise)},
                settings=stage.plan.settings,
                executors=executors,
                clock=lambda: stage.now,
                generator=Random(stage.random.random()),
                on_event=self._on_event,
            )
        except Exception as error:
            self._fail(error)
            return
        if self.driver().applied > self.driver().raft.snapshot_index:
            stage.note(self.id, "has a checkpoint at", self.driver().applied)
        self.wake()

    def _of_class(self, kind: Any) -> Any:
        if self._setup.kind is Kind.REPLICATED:
            return kind()
        options = {"cache_objects": self._stage.random.choice((1, 10))}
        return self._process.enter_context(closing(keyed(kind)(self._directory, options)))

    def transfer(self) -> None:
        """Hand over leadership, if that is possible."""

        def begin() -> None:
            with suppress(RaftplugError):
                self.driver().raft.transfer(None)

        self.call(begin)

    def stop(self) -> None:
        """Stop as `Node.stop` does, while the other events go on."""
        for _ in self.stopping():
            self._stage.wait(5)

    def stopping(self) -> Iterator[None]:
        """The steps of `stop`.  Let a few milliseconds pass after each."""
        stage, loop = self._stage, self.node
        stage.fault("stop", self.id)
        if self.leads() and len(self._setup.voters) > 1:
            self.transfer()
            end = stage.now + stage.plan.settings.election_timeout_ms * MS
            while stage.now < end and self.node is loop and self.driver().leader in (None, self.id):
                yield
        shutdown, is_saved = None, False

        def step(loop: NodeLoop) -> None:
            nonlocal shutdown, is_saved
            if not loop.calls.closed:
                shutdown = shutdown or Shutdown(loop)
                if is_saved := shutdown.step():
                    stage.note(self.id, "stops at", self.driver().applied, *shutdown.unsaved.values())

        end = stage.now + LIMIT_US - 1_000 * MS  # A stop that reaches the limit leaves no snapshot.
        while loop is not None and self.node is loop and not is_saved:
            if stage.now > end:
                raise Violation(f"liveness: the shutdown of {self.id} does not end")
            loop.call(None, step, loop)
            self.wake()
            yield
        self._close()

    def _close(self) -> None:
        for finish in list(self._jobs):
            finish()
        if self.node is not None:
            with suppress(MachineFailed, MemoryError):  # Of the last job; `Node` only logs it.
                self.node.close()
        self.kill()

    def kill(self) -> None:
        """End the process at once."""
        self.node, self._jobs, self._restart_at = None, [], NEVER
        self._process.close()
        self._network.links.pop(self.id, None)
        self._noted["leads"] = False

    def lose_power(self) -> None:
        """End the process, and lose any end of what it wrote without a sync."""
        self.kill()
        synced = self.file.data[: self.file.synced]
        self.rows.lose_power(self._stage.random)
        self.file.data[: len(synced)] = synced

    def _fail(self, error: Exception) -> None:
        self.failure = f"{type(error).__name__}: {error}"
        self._stage.note(self.id, "fails:", self.failure)
        is_refusal = isinstance(error, MachineFailed) and self._may_need_code() and not self.must_keep_running
        if POISON not in self.failure and not is_refusal:
            raise Violation(f"no crash: {self.id} stops: {self.failure}") from error
        self._close()
        if POISON in self.failure and self._joins and self._setup.kind is Kind.NO_SNAPSHOTS:
            self.mark_poison()  # The manual asks for this on a member that joins after a skip.
        self._restart_at = self._stage.now + 1_000 * MS

    def _may_need_code(self) -> bool:
        return self._setup.kind is not Kind.STABLE and self._setup.scenario.code is not Code.UNEDITED

    def _turn(self) -> int:
        if self.node is None:
            return NEVER
        try:
            self._turn_node(self.node)
        except Exception as error:
            self._fail(error)
            return NEVER
        self._note_change("leads", self.leads())
        return self._due(self.node)

    def _apply_slowly(self, job: Job, done: Done) -> None:
        self._submit(self._setup.apply_us, job, lambda error: self.node.call(None, done, error) if self.node else None)

    def _submit(self, longest_us: int, job: Job, done: Done) -> None:
        def finish() -> None:
            if finish in self._jobs:
                self._jobs.remove(finish)
                run_here(job, done)
                self.wake()

        self._jobs.append(finish)
        self._stage.after(self._stage.random.randint(0, longest_us), finish)

    def _monitor(self) -> None:
        self._stage.after(200 * MS, self._monitor)
        if self._stage.now >= self._restart_at:
            self._boot()
        if self.node is not None:
            problems = self.problems()
            self._note_change("problems", sorted(problems))
            is_alarmed = problems.keys() & {"code_needed", "code_differs", "diverged"} and not self._may_need_code()
            if is_alarmed or ("diverged" in problems and self._setup.scenario.code.is_generated):
                raise Violation(f"false alarm: {self.id} reports {problems}")

    def _on_event(self, name: str, **arguments: Any) -> None:
        if name == "raftplug_snapshot":
            self._stage.note(self.id, "snapshot", arguments["kind"], arguments["index"])

    def _note_change(self, name: str, value: object) -> None:
        if self._noted[name] != value:
            self._noted[name] = value
            self._stage.note(self.id, name, value, self.position())

    def position(self) -> str:
        """Describe the node's progress."""
        row = self.status()
        fields = [f"{name}={row[name]}" for name in ("role", "term", "last", "commit", "applied") if row]
        return " ".join([self.edition, *(fields or ["down"])])
