"""The client's record of its open transaction: the ticket, the lease that keeps it alive, and whether it has failed."""

from __future__ import annotations

import math
import os
import sqlite3
from collections.abc import Callable
from contextlib import suppress
from functools import wraps
from typing import Any, Protocol, TypeVar, cast

from raftplug.errors import OutcomeUnknown, RaftplugError, TooLarge
from raftplug.facade import Steps
from raftplug.outcomes import was_executed
from raftplug_sqlite.client.leases import Lease
from raftplug_sqlite.client.requests import Requests
from raftplug_sqlite.client.tickets import Tickets
from raftplug_sqlite.errors import TransactionEnded, checked, refusal
from raftplug_sqlite.results import Result

F = TypeVar("F", bound=Callable[..., Steps[Any]])


class Transaction:
    """The open transaction of one connection, if any.  It is rolled back when this object is garbage collected.

    A foreign key *setting* is True, False or None, as foreign_keys.py explains.  Only this class's methods change the
    attributes.

    Attributes:
        ticket: the id of the open transaction, or 0 if there is none.
        lease: renews the ticket in the background.  None outside a transaction, and with a node as the target.
        has_failed: whether the transaction was rolled back, because one of its requests got no response.
        commit_error: if the last commit failed, the error that repeating it raises.
        enforced: for the transaction's statements so far, the set of whether each has enforced foreign keys.
    """

    def __init__(self, requests: Requests, tickets: Tickets, idle_timeout: float | None) -> None:
        self._requests, self._tickets = requests, tickets
        self._idle_s = idle_timeout or math.inf
        self.ticket = 0
        self.lease: Lease | None = None
        self.has_failed = False
        self.commit_error: Exception | None = None
        self.enforced: set[bool] = set()
        self._pid = 0  # The process that began the transaction.
        self._is_changing = False  # Whether the running call has started to change the transaction or its ticket.
        self._outer_setting: bool | None = None  # The foreign key setting outside a transaction.
        self._inner_setting: bool | None = None  # The foreign key setting in the open transaction.

    def is_inherited(self) -> bool:
        """Return whether the transaction belongs to the process that this one was forked from."""
        return self._pid != os.getpid()

    def may_have_written(self) -> bool:
        """Return False if the transaction is known to have only read, without blocking other writers."""
        return self.has_failed or (self.lease is not None and self.lease.blocks)

    def require_own(self) -> None:
        """Raise TransactionEnded if the transaction is inherited, or was rolled back for being idle."""
        if self.is_inherited():
            raise TransactionEnded("the transaction belongs to the process that this one was forked from: roll back")
        if self.lease and self.lease.was_idle:
            raise TransactionEnded(f"the transaction was rolled back, since it was idle for {self._idle_s:g} s")

    def restart_idle_timer(self) -> None:
        if self.lease:
            self.lease.rest()

    # -- foreign keys --------------------------------------------------------------------------------------------------

    def setting(self) -> bool | None:
        """Return the current foreign key setting."""
        return self._inner_setting if self.ticket else self._outer_setting

    def enforces_foreign_keys(self) -> bool:
        return self.setting() is not False

    def set_foreign_keys(self, enforced: bool | None, is_lasting: bool = False) -> None:
        """Change the setting.  Inside a transaction, the change ends with that transaction, unless it `is_lasting`."""
        self._inner_setting = enforced
        if is_lasting or not self.ticket:
            self._outer_setting = enforced

    def note_enforced(self, values: set[bool]) -> None:
        self.enforced |= values

    # -- beginning and ending ------------------------------------------------------------------------------------------

    def begin(self, setting: bool | None = None, patience: float = 0) -> Steps[None]:
        """Wait for the turn to write, and begin a transaction.  `Database.begin` describes the arguments."""
        if self.ticket:
            raise refusal(sqlite3.OperationalError, "cannot start a transaction within a transaction")
        self.commit_error = None
        ticket = yield from self._tickets.turn(self._requests.deadline(), patience=int(patience * 1e6))
        self.enter(ticket, not patience, setting)

    def enter(self, ticket: int, blocks: bool, setting: bool | None = None) -> None:
        """Make `ticket` the open transaction, and start renewing it.

        `blocks` says whether other writers must wait until it ends.  `setting` overrides the foreign key setting.
        """
        self._is_changing = True
        self._inner_setting, self.enforced = self._outer_setting if setting is None else setting, set()
        self.ticket, self._pid = ticket, os.getpid()
        if (client := self._requests.client) is not None:
            self.lease = Lease(client, self, ticket, blocks, self._idle_s)
            self.lease.start()

    def leave(self) -> None:
        """Forget the open transaction locally, without telling the nodes."""
        self._is_changing = True
        if self.lease:
            self.lease.stop()
        self.ticket, self.has_failed, self.lease = 0, False, None

    def release(self) -> Any:
        """Forget the open transaction locally, and start rolling it back.  Return the rollback's future, or None."""
        future = self._tickets.abandon(0 if self.is_inherited() or self.has_failed else self.ticket)
        self.leave()
        self.commit_error = None
        return future

    def rollback(self) -> Steps[None]:
        """Roll back the open transaction, if there is one, and wait for the response."""
        if (future := self.release()) is not None:
            with suppress(RaftplugError):
                yield future

    def commit(self) -> Steps[None]:
        """Commit the open transaction, if there is one.  It is over even if this method raises."""
        if self.ticket:
            try:
                checked((yield from self.propose({"op": "commit"})))
                self.leave()
            except BaseException as error:
                self.commit_error = _repeated(error)
                self.leave()
                raise
        elif self.commit_error is not None:
            raise self.commit_error

    def set_commit_error(self, error: Exception | None) -> None:
        """Choose what `commit` raises while no transaction is open.  With None, it raises nothing."""
        self.commit_error = error

    # -- requests ------------------------------------------------------------------------------------------------------

    def propose(self, transition: Result) -> Steps[Any]:
        """Propose a transition in the open transaction, and return the response.

        If waiting for the response raises, for example after a timeout, roll the transaction back.  Only a request or
        result that is too large leaves it open.
        """
        self.require_own()
        if self.has_failed:
            raise TransactionEnded("the transaction was rolled back, since one of its requests got no answer")
        self._is_changing = True
        future, lease = self._requests.propose({**transition, "ticket": self.ticket}), self.lease
        try:
            if lease:
                lease.use()
            answer = (yield future) if lease else (yield from self._tickets.await_renewing(future, self.ticket))
        except BaseException as error:
            if not isinstance(error, TooLarge):
                self.has_failed = True
                self._tickets.abandon(self.ticket)
                if lease:
                    lease.stop()
            elif lease and was_executed(error):
                # Only the results were too large.  The transaction has written, so it blocks other writers until it
                # ends.
                lease.blocks = True
            raise
        finally:
            if lease:
                lease.rest()
        if lease and type(answer) is list:
            lease.blocks = True
        return answer

    # -- interruptions (see `guarded`) ---------------------------------------------------------------------------------

    def start_call(self) -> int:
        """Start tracking what a call changes, for `clean_up`.  Return the current ticket."""
        self._is_changing = False
        self._tickets.start_call()
        return self.ticket

    def clean_up(self, before: int) -> bool:
        """Release the tickets that an interrupted call has requested.  `before` is the result of `start_call`.

        If the call has left the transaction in an unknown state, also roll that back, and return True.
        """
        self._tickets.forgo_all()
        if not self._is_changing:
            self.restart_idle_timer()
            return False
        for ticket in () if self.is_inherited() else {before, self.ticket}:
            self._tickets.abandon(ticket)
        if self.lease:
            self.lease.stop()
        self.has_failed = bool(self.ticket)
        if not before:
            self.leave()
        return True


def _repeated(error: BaseException) -> Exception:
    """Return the error for repeating a commit that has failed with `error`."""
    if isinstance(error, sqlite3.Error):
        return TransactionEnded(f"the transaction was rolled back when its commit failed: {error}")
    return error if isinstance(error, RaftplugError) else OutcomeUnknown("a commit was interrupted")


class _Guarded(Protocol):
    """What a class needs in order to use `guarded`.  Its `_interrupted` must call `Transaction.clean_up`."""

    _transaction: Transaction

    def _interrupted(self, before: int) -> None: ...


def guarded(method: F) -> F:
    """Decorate a method so that it cleans up after an asynchronous exception, such as KeyboardInterrupt.

    Such an exception can arrive at any point.  The wrapper then releases the tickets that the method has requested, and
    rolls back a transaction that it has started to change.  Every public method that may take a ticket or write needs
    this decorator.
    """

    @wraps(method)
    def call(self: _Guarded, *arguments: Any, **options: Any) -> Steps[Any]:
        before = self._transaction.start_call()
        try:
            return (yield from method(self, *arguments, **options))
        except (sqlite3.Error, RaftplugError):
            raise
        except BaseException:
            self._interrupted(before)
            raise

    return cast(F, call)
