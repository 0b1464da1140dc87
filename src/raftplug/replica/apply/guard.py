"""Turns an exception from a state machine method that has no caller to receive it, such as `tick`, into a fatal error.

An exception in a transition is that transition's result, and goes to its caller.  Methods such as `tick`, `due` and
`set_snapshot` have no caller, and may have changed part of the state before they raised.  The state is then unknown, so
the replica stops with `MachineFailed`.
"""

import math
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from decimal import Decimal
from numbers import Real
from typing import Any, Final, NoReturn

from raftplug.base.constants import NEVER
from raftplug.base.ids import Name
from raftplug.errors import MachineFailed, RaftplugError
from raftplug.inspection.foreign import described, is_interrupt, short_or_type, type_name

SNAPSHOT_ADVICE: Final = (
    "the stored data is unchanged; start this node with the state machine that made the snapshot, or correct this one"
)


class MachineGuard:
    """Creates the errors that stop a replica, naming its group, its state machine and the method that failed."""

    def __init__(self, group: Name, machine: Any) -> None:
        self._group = group
        self._machine = machine

    def error(self, text: str) -> MachineFailed:
        """Return a MachineFailed error with this message, prefixed with the group's name."""
        return MachineFailed(f"group {self._group}: {text}")

    def whole_deadline(self, due: Any) -> int:
        """Round up what the state machine's `due` returned, so that `tick` finds the deadline passed.

        A fractional TTL, for example, makes a deadline a float.

        Raises:
            MachineFailed: `due` is not a real number.
        """
        if isinstance(due, Real | Decimal) and not isinstance(due, bool):
            with suppress(ValueError):  # NaN.
                if due in (math.inf, -math.inf):
                    return NEVER if due == math.inf else 0
                return int(math.ceil(due))  # noqa: RUF046  # Some libraries return their own integer type.
        raise self.error(
            f"due of {type_name(self._machine)} returned {short_or_type(due)}: it must return microseconds or None"
        )

    @contextmanager
    def calling(self, method: str, snapshot: str | None = None) -> Iterator[None]:
        """Turn any exception in the block into MachineFailed.

        Args:
            method: the name of the state machine method that the block calls.
            snapshot: a description of the snapshot that is passed to the method, if any.
        """
        try:
            yield
        except BaseException as raised:
            self.fail(method, raised, snapshot)

    def fail(self, method: str, raised: BaseException, snapshot: str | None = None) -> NoReturn:
        """Raise MachineFailed for an exception from a state machine method.  See `calling` for the arguments."""
        if is_interrupt(raised):
            raise raised  # The user is ending the process; the state machine is not at fault.
        culprit = f"{method} of {type_name(self._machine)}"
        if snapshot is None:
            # `rehearsal.replica` removes the suffix ", and start this node again".
            text = f"{culprit} raised {described(raised)}: correct the machine, and start this node again"
        else:
            verb = "failed:" if issubclass(type(raised), RaftplugError) else "raised"
            text = f"{culprit} {verb} {described(raised)}, for {snapshot}: {SNAPSHOT_ADVICE}"
        raise self.error(text) from raised
