"""The callers and the oracle of the scenario "migrations".

Each call and timer must run the old code before `migrate`, and the new code after it.  An object's journal lists its
deposits, timers and migration steps, each with the version of the code that ran it.  The oracle takes only their order
from the journal, and computes in plain Python the *statement* that the object must have shown after each row.  Every
answer is such a statement, and begins with the journal's row count.  No two deposits have the same amount.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from functools import partial
from itertools import count
from typing import Any, Final

from raftplug.base.constants import LINEARIZABLE
from raftplug.classes.calls import ATOMICALLY, FIND, ONCE
from raftplug.core import Future
from raftplug.errors import ClusterError, OutcomeUnknown, SessionExpired
from raftplug.testing.simulation.deployments.conversions import Schema
from raftplug.testing.simulation.deployments.editions import Kind, Rows
from raftplug.testing.simulation.deployments.host import Host
from raftplug.testing.simulation.deployments.load import Client, Load
from raftplug.testing.simulation.deployments.stage import Stage
from raftplug.testing.simulation.plan import MS
from raftplug.testing.simulation.report import Violation

CLIENT_TIMEOUT_MS: Final = 10_000  # The default of `raftplug.Client`.
_MAX_WAITING: Final = 4  # More calls would only make the pauses costly to simulate.


class Account:
    """What the callers know of one object.

    Attributes:
        answers: each statement that a caller got, with the amount of its deposit, or None for a read.
        refused: the deposits whose error promises that they have had no effect.
        repeated: the deposits that set a timer, which adds their amount once more.
    """

    def __init__(self) -> None:
        self.answers: list[tuple[list[Any], int | None]] = []
        self.refused: set[int] = set()
        self.repeated: set[int] = set()

    def check(self, journal: Rows, schemas: Mapping[int, Schema]) -> None:
        """Raise `Violation` unless each journal row ran in the right version, and the journal explains every answer."""
        statements = _replay(journal, schemas)
        events = [(event, euros) for event, euros, _ in journal]
        for event, euros in events:
            if event != "migrate" and (euros in self.refused or events.count((event, euros)) > 1):
                raise Violation(
                    f"contradicted: a call must run at most once, and never if it was refused, but the {event} of "
                    f"{euros} ran {events.count((event, euros))} times (refused: {euros in self.refused})"
                )
        for answer, euros in self.answers:
            rows = answer[0]
            if euros is not None and events[rows - 1 : rows] != [("deposit", euros)]:
                raise Violation(
                    f"contradicted: the journal must agree with every answer, but the deposit of {euros} is not row "
                    f"{rows} of {journal}"
                )
            if rows and answer != statements.get(rows):
                call = "a read" if euros is None else f"the deposit of {euros}"
                raise Violation(
                    f"model: a call must behave as in plain Python, but {call} returned {answer}, not "
                    f"{statements.get(rows)}"
                )

    def awaits_timers(self, journal: Rows) -> bool:
        """Return whether a deposit in the journal has set a timer that has not run."""
        deposits = {euros for event, euros, _ in journal if event == "deposit"}
        timers = {euros for event, euros, _ in journal if event == "timer"}
        return timers != deposits & self.repeated


def _replay(journal: Rows, schemas: Mapping[int, Schema]) -> dict[int, list[Any]]:
    """Return the expected statement for each row count.  Raise `Violation` if the wrong version has run a row."""
    statements = {}
    balance = 0
    version = 0
    for rows, (event, euros, code_version) in enumerate(journal, 1):
        if rows == 1:  # A keyed object can be created at any version.
            version = code_version
        elif event == "migrate":
            version += 1
        if code_version != version:
            raise Violation(
                f"wrong code: a method must run in the state's version ({version}), but version {code_version} ran row "
                f"{rows}: {event} {euros}"
            )
        balance += euros
        statements[rows] = [rows, version, *schemas[version].values(balance)]
    return statements


class Depositors:
    """Makes random deposits and reads while `is_on`, from clients and from within the nodes.

    Attributes:
        accounts: what the callers know of each object, by key.  A single instance has only the key "book".
        keys: the keys of the objects that get random calls.
        may_fail: whether a client's call may time out or be refused.
        keeps_index: whether the index in `migrate_keeps` must answer while no call may fail.
        waiting: the number of client calls in flight.
    """

    def __init__(self, stage: Stage, replicas: list[Host], load: Load) -> None:
        self.accounts: dict[str, Account] = defaultdict(Account)
        self.keys = ["book"]
        self.is_on = False
        self.may_fail = True
        self.keeps_index = False
        self.waiting = 0
        self._stage = stage
        self._replicas = replicas
        self._load = load
        self._amounts = count(1)
        stage.after(0, self._call_now_and_then)

    def _call_now_and_then(self) -> None:
        self._stage.after(self._stage.random.randint(1, 250) * MS, self._call_now_and_then)
        if self.is_on and self.waiting < _MAX_WAITING:
            self.call()

    def call(self) -> None:
        """Begin a random call."""
        chance = self._stage.random
        callers: list[Host | Client] = [*self._load.clients * 2, *(host for host in self._replicas if host.node)]
        caller = chance.choice(callers)
        key = chance.choice(self.keys)
        if chance.random() < 0.7:
            self.deposit(caller, key)
        elif self._stage.setup.kind is Kind.KEYED and chance.random() < 0.5:
            self._search(caller, key)
        else:
            read = self._load.send(caller, LINEARIZABLE, ["statement"], key, CLIENT_TIMEOUT_MS)
            self._track(read, caller, key, None)

    def _search(self, caller: Host | Client, key: str) -> None:
        """Search the kept index for an object, which must have at least the deposits that have been answered."""
        least = sum(euros or 0 for _, euros in self.accounts[key].answers)
        must_answer = self.keeps_index and not self.may_fail and isinstance(caller, Client)

        def check(future: Future) -> None:
            error = future.exception(0)
            self._stage.note(caller.id, "searches for", key, "->", error or future.result(0))
            if error is None and least and key not in future.result(0)[0]:
                self._stage.raise_soon(Violation(f"index: {key} has {least} euros or more, but a search missed it"))
            if error is not None and must_answer:
                self._stage.raise_soon(Violation(f"index: a kept index must answer, but a search raised {error}"))

        query = {FIND: {"index": "euros", "at_least": least}}
        self._load.send(caller, LINEARIZABLE, query, None, CLIENT_TIMEOUT_MS).add_done_callback(check)

    def deposit(self, caller: Host | Client, key: str) -> Future:
        """Begin a deposit.  Some set a timer, have an idempotency key, or are a transaction."""
        chance = self._stage.random
        euros = next(self._amounts)
        repeat_after = chance.choice((0, 0, 0.1, 0.5))
        if repeat_after:
            self.accounts[key].repeated.add(euros)
        request: Any = ["deposit", euros, repeat_after]
        is_transaction = self._stage.setup.kind is Kind.KEYED and chance.random() < 0.2
        if is_transaction:
            request = {ATOMICALLY: [{"key": key, "call": request}]}
        elif chance.random() < 0.2:
            request = {ONCE: [str(euros), 3_600, request]}
        future = self._load.send(caller, "write", request, None if is_transaction else key, CLIENT_TIMEOUT_MS)
        self._track(future, caller, key, euros, is_transaction=is_transaction)
        return future

    def _track(
        self, future: Future, caller: Host | Client, key: str, euros: int | None, *, is_transaction: bool = False
    ) -> None:
        if isinstance(caller, Client):  # A call within a node never ends if the node is killed.
            self.waiting += 1
        future.add_done_callback(partial(self._record, caller, key, euros, is_transaction))

    def _record(self, caller: Host | Client, key: str, euros: int | None, is_transaction: bool, future: Future) -> None:
        """Keep the answer to a call for the next audit, or check that its error is allowed."""
        stage = self._stage
        is_client = isinstance(caller, Client)
        if is_client:
            self.waiting -= 1
        call = f"{caller.id} reads {key}" if euros is None else f"{caller.id} deposits {euros} in {key}"
        error = future.exception(0)
        if error is None:
            answer = future.result(0)[0] if is_transaction else future.result(0)
            stage.note(call, "->", answer)
            stage.report.acknowledged += 1
            self.accounts[key].answers.append((answer, euros))
            return
        kind = getattr(error, "kind", type(error).__name__)
        stage.note(call, "->", kind)
        if is_client and not self.may_fail:
            stage.raise_soon(
                Violation(
                    f"failed call: no client's call may fail in the manual's rollout, but {call} raised {kind}: {error}"
                )
            )
        elif isinstance(error, OutcomeUnknown | SessionExpired):
            stage.report.unknown += 1
        elif not isinstance(error, ClusterError) and kind not in ("UpgradePending", "MigrationFailed"):
            stage.raise_soon(
                Violation(f"unexpected error: no fault or migration explains why {call} raised {kind}: {error}")
            )
        elif euros is not None:
            self.accounts[key].refused.add(euros)
