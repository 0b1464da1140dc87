"""The scenario "months-end": all accounts close at once, through a small outbox, and with a slow follower.

Each account closes twice.  Closing takes simulated time, emits an invoice, and may exceed the quota.  A worker answers
each invoice with a call that emits a receipt.  One object may repeat a timer from the distant past.  In "ahead-ticks",
leaders lose such ticks after executing them.  The script checks:

- no charge is booked in a period that has ended;
- the outbox always drains, and each invoice and each receipt arrives;
- without faults, a call waits only briefly, and no member falls far behind the leader.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any, Final

from raftplug import codec
from raftplug.base.constants import LINEARIZABLE
from raftplug.classes import calls
from raftplug.core import Future
from raftplug.errors import ClusterError, SessionExpired
from raftplug.testing.simulation.deployments.editions import Kind
from raftplug.testing.simulation.deployments.host import TIMEOUT_MS, Host
from raftplug.testing.simulation.deployments.load import Load
from raftplug.testing.simulation.deployments.operator import Operator
from raftplug.testing.simulation.deployments.overwrites import isolate, leader_ahead
from raftplug.testing.simulation.deployments.stage import Stage
from raftplug.testing.simulation.plan import MS
from raftplug.testing.simulation.report import Violation

_RELEASE: Final = "billing"
_SOURCE: Final = """\
from datetime import UTC, datetime

from raftplug import Replicated, logged, replicated
from raftplug.testing.simulation.deployments.work import spend


class Book(Replicated):
    def __init__(self):
        self.ends = {}  # By account: when its period ends, and by which clock.
        self.periods = {}
        self.history = ""

    @replicated
    def open(self, name, seconds, by_wall, growth):
        if name not in self.periods:
            self.periods[name] = 0
            self._begin(name, seconds, by_wall, growth)

    def _begin(self, name, seconds, by_wall, growth):
        self.ends[name] = [(logged.time() if by_wall else logged.monotonic()) + seconds, by_wall]
        if by_wall:
            logged.call_at(datetime.fromtimestamp(self.ends[name][0], UTC), self._close, name, growth)
        else:
            logged.call_later(seconds, self._close, name, growth)

    def _close(self, name, growth):
        spend()
        logged.emit(["invoice", name, self.periods[name]], lane=name)
        self.history += "x" * growth
        self.periods[name] += 1
        _, by_wall = self.ends.pop(name)
        if self.periods[name] < 2:
            self._begin(name, 1, by_wall, growth)

    @replicated
    def charge(self, name, emits):
        if emits:
            logged.emit(["line", name, 0])
        end, by_wall = self.ends.get(name, [None, False])
        return end is not None and (logged.time() if by_wall else logged.monotonic()) > end + 0.001

    @replicated
    def confirm(self, name, period):
        logged.emit(["receipt", name, period])

    @replicated
    def forget(self):
        self.history = ""

    @replicated
    def repeat(self, second):
        logged.call_at(datetime.fromtimestamp(second, UTC), self._repeat, second)

    def _repeat(self, second):
        spend()
        self.repeat(second + 1e-6)
"""
_OUTBOX_BYTES: Final = 8_192
_ACCOUNT_BYTES: Final = 450  # Somewhat more than a new account takes.
_RUNAWAY: Final = "runaway"
_LONGEST_CALL_MS: Final = 700
_LONGEST_LAG_MS: Final = 2_000
_SAMPLE_MS: Final = 100


class MonthsEnd:
    """Runs the scenario.  A single instance holds all accounts, and otherwise each is a keyed object."""

    def __init__(self, stage: Stage, hosts: list[Host], load: Load, operator: Operator) -> None:
        self._stage = stage
        self._hosts = hosts
        self._load = load
        self._operator = operator
        self._choice = choice = stage.random.choice
        self._is_keyed = stage.setup.kind is Kind.KEYED
        self._names = [f"a{number}" for number in range(choice((20, 80)) if self._is_keyed else 20)]
        self._overwrites = "overwrite" in stage.setup.scenario.faults
        self._has_faults = choice((False, True)) or self._overwrites
        self._growth = choice((0, 0, 1_000))
        self._has_runaway = self._is_keyed and choice((False, True))
        self._outbox_bytes = choice((_OUTBOX_BYTES, _OUTBOX_BYTES, 1 << 20))
        self._is_on = True
        self._is_freeing = False
        self._working: Future | None = None
        self._batch: deque[list[Any]] = deque()
        self._received: dict[tuple[str, str, int], str] = {}  # Each message's id, by its content.
        self._leader_indexes: deque[int] = deque(maxlen=_LONGEST_LAG_MS // _SAMPLE_MS)

    def play(self) -> None:
        stage = self._stage
        self._start_nodes()
        self._open_accounts()
        self._charge_now_and_then()
        if self._is_keyed and not self._has_faults:  # Each write to a single instance runs all its timers.
            self._watch_followers()
        stage.after(self._choice((0, 0, 4_000)) * MS, self._work_now_and_then)
        for _ in range(6):
            stage.wait(self._choice((300, 1_500)))
            if self._overwrites:
                self._overwrite()
            elif self._has_faults:
                self._disturb()
        stage.quiet = True
        while not self._has_all_messages():
            received = len(self._received)
            self._operator.expect("the outbox to drain", partial(self._has_progressed, received))
        self._is_on = False
        if self._has_runaway:
            self._operator.expect("the runaway to be stopped", partial(self._succeeds, {calls.STOP_TIMERS: _RUNAWAY}))
            self._operator.expect("the runaway to be deleted", partial(self._succeeds, {calls.DELETE: _RUNAWAY}))
        self._operator.expect("an empty outbox", self._is_outbox_empty)
        self._operator.expect("equal replicas without problems", self._are_replicas_healthy)

    def _start_nodes(self) -> None:
        stage = self._stage
        limits: dict[str, Any] = {"history_bytes": self._outbox_bytes}
        if not self._has_faults:
            limits["max_unapplied_bytes"] = 64 << 20  # With less, calls would wait for room in the log.
        if self._growth:
            limits["max_state_bytes"] = _ACCOUNT_BYTES * (len(self._names) + 2)
        stage.plan = replace(stage.plan, settings=replace(stage.plan.settings, **limits))
        stage.editions.install(_RELEASE, {_RELEASE: _SOURCE})
        stage.quiet = True
        item_us = self._choice((2_000, 20_000))
        for host in self._hosts:
            host.item_us = item_us
            host.edition = _RELEASE
            host.start()
        self._operator.expect("a leader", partial(self._succeeds, self._call(self._names[0], "forget")))
        slow = self._choice([host for host in self._hosts if not host.leads()] or self._hosts)
        slow.item_us = item_us * 5 // 2
        stage.fault("slow_follower", slow.id)

    def _open_accounts(self) -> None:
        for first in range(0, len(self._names), 20):
            opening = [
                self._call(name, "open", name, 1.5, self._choice((False, True)), self._growth)
                for name in self._names[first : first + 20]
            ]
            for request in [{calls.ATOMICALLY: opening}] if self._is_keyed else opening:
                self._operator.expect("an account", partial(self._succeeds, request))
        if self._has_runaway:
            self._stage.fault("runaway", _RUNAWAY)
            self._send(self._call(_RUNAWAY, "repeat", 0))
        self._stage.quiet = not self._has_faults

    def _disturb(self) -> None:
        host = self._choice([*self._hosts, *filter(Host.leads, self._hosts)])
        fault, end = self._choice((("stop", host.stop), ("kill", host.kill), ("power_loss", host.lose_power)))
        self._stage.fault(fault, host.id, host.position())
        end()
        self._stage.wait(self._choice((0, 100, 1_200)))
        host.start()

    def _overwrite(self) -> None:
        """Cut off a leader that runs ahead, and give it a call behind its next tick."""
        if leader := leader_ahead(self._stage, self._hosts):
            self._stage.fault("overwrite", leader.id)
            time_ms = isolate(self._stage, self._hosts, leader)
            name = self._choice(self._names)
            leader.ask("write", self._call(name, "charge", name, True))
            self._stage.wait(time_ms)

    # Requests

    def _call(self, name: str, *call: Any) -> Any:
        return self._addressed(name, list(call))

    def _addressed(self, name: str, request: Any) -> Any:
        return {"key": name, "call": request} if self._is_keyed else request

    def _send(self, request: Any, then: Callable[[Any], None] | None = None, how: str = "write") -> Future:
        """Send a request, and call `then` with its result if it succeeds.  Raise at an error that no fault explains."""
        future = self._load.send(self._load.clients[0], how, request, None)

        def ended(_: Future) -> None:
            error = future.exception(0)
            kind = getattr(error, "kind", "")
            self._stage.note(request, "->", kind or type(error).__name__ if error else future.result(0))
            if error is None:
                self._stage.report.acknowledged += 1
                if then is not None:
                    then(future.result(0))
            elif not isinstance(error, ClusterError | SessionExpired) and kind != "QuotaExceeded":
                self._stage.raise_soon(Violation(f"unexpected error: no fault explains why {request} raised {error}"))

        future.add_done_callback(ended)
        return future

    def _succeeds(self, request: Any) -> bool:
        future = self._send(request)
        return self._stage.wait(TIMEOUT_MS, future.done) and future.exception(0) is None

    # The callers

    def _charge_now_and_then(self) -> None:
        if not self._is_on:
            return
        self._stage.after(self._stage.random.randint(1, 400) * MS, self._charge_now_and_then)
        name = self._choice(self._names)
        self._send(self._call(name, "charge", name, self._choice((False, True))), partial(self._check_charge, name))
        if self._is_keyed and not self._has_faults:
            bystander = self._send(self._call("bystander", "charge", "", False))
            bystander.add_done_callback(partial(self._check_wait, self._stage.now))

    def _check_charge(self, name: str, is_late: bool) -> None:
        if is_late:
            text = (
                f"timers: a write must not overtake a due timer, but a charge of {name} was booked in an ended period"
            )
            self._stage.raise_soon(Violation(text))

    def _check_wait(self, began: int, _: Future) -> None:
        waited_ms = (self._stage.now - began) // MS
        if waited_ms > _LONGEST_CALL_MS:
            text = f"timers: calls must go before other objects' timers, but one waited for {waited_ms} ms"
            self._stage.raise_soon(Violation(text))

    def _watch_followers(self) -> None:
        if self._is_freeing:
            return  # Each of those calls runs its object's postponed timers, and no leader can pace that.
        self._stage.after(_SAMPLE_MS * MS, self._watch_followers)
        applied = {host.id: host.driver().applied for host in self._operator.replicas}
        indexes = self._leader_indexes
        indexes.append(max(applied.values()))
        if len(indexes) == indexes.maxlen and min(applied.values()) < indexes[0]:
            text = f"timers: no member may be {_LONGEST_LAG_MS} ms behind, but they have applied {applied}"
            self._stage.raise_soon(Violation(f"{text}, and one had reached {indexes[0]} by then"))

    # The worker

    def _work_now_and_then(self) -> None:
        """Begin the worker's next request unless one is in flight.  After an error, it gives up the current message."""
        self._stage.after(self._stage.random.randint(1, 20) * MS, self._work_now_and_then)
        if self._working is not None and not self._working.done():
            return
        if not self._batch:
            self._working = self._send({calls.RECEIVE_MANY: [2, self._choice((1, 5, 20))]}, self._batch.extend)
            return
        id, _attempt, _key, _wall_us, body = self._batch.popleft()
        kind, name, period = codec.decode(body)
        acknowledge = partial(self._acknowledge, id, (kind, name, period))
        if kind == "invoice":
            # A call runs its object's timers, and no leader can pace that.  So avoid it while the lag is checked.
            target = name if self._has_faults else "mailer"
            self._working = self._send(
                self._addressed(target, {calls.ONCE: [id, 1, ["confirm", name, period]]}), acknowledge
            )
        else:
            acknowledge(None)

    def _acknowledge(self, id: str, content: tuple[str, str, int], _: None) -> None:
        kind, name, period = content
        if kind != "line" and self._received.setdefault(content, id) != id and kind == "invoice":
            self._stage.raise_soon(Violation(f"timers: a timer must run once, but {name} closed period {period} twice"))
        self._send({calls.ACKNOWLEDGE: id})

    def _has_all_messages(self) -> bool:
        return len(self._received) == 4 * len(self._names)  # An invoice and a receipt for each of two periods.

    def _has_progressed(self, received: int) -> bool:
        """Return whether more messages have arrived.  Meanwhile, free the quota as an operator would."""
        if self._growth:
            self._is_freeing = True
            for name in self._names if self._is_keyed else self._names[:1]:
                self._succeeds(self._call(name, "forget"))
        return self._stage.wait(2_000, self._has_all_messages) or len(self._received) > received

    # The end

    def _is_outbox_empty(self) -> bool:
        backlog = self._send({calls.BACKLOG: None}, how=LINEARIZABLE)
        return self._stage.wait(TIMEOUT_MS, backlog.done) and not backlog.exception(0) and not backlog.result(0)[0]

    def _are_replicas_healthy(self) -> bool:
        """Return whether all replicas have the same ledger, and none has anything to say about timers."""
        replicas = self._operator.replicas
        machines = [host.driver().machine for host in replicas]
        if any([*machine.state_notes()] or machine.ledger.late.count for machine in machines):
            return False
        return len({codec.encode([machine.digest(), machine.ledger.backlog.plain()]) for machine in machines}) == 1
