"""Turns a fault of a state machine outside a transition into an error that tells the operator what to do.

An exception in a transition is that transition's result, and a caller gets it.  Methods such as `tick`, `due` and
`set_snapshot` have no caller, and may have changed a part of the state before they raised.  The replica cannot know
what its state is then, so it stops with `MachineFailed`.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final, NoReturn

from raftplug._base.ids import Name
from raftplug._util.foreign import described, is_interrupt, type_name
from raftplug.errors import MachineFailed, RaftplugError

SNAPSHOT_ADVICE: Final = (
    "the stored data is unchanged; start this node with the state machine that made the snapshot, or correct this one"
)


class MachineGuard:
    """Make the errors that stop a replica, with the names of its group, its machine and the method at fault."""

    def __init__(self, group: Name, machine: Any) -> None:
        self._group = group
        self._machine = machine

    def error(self, text: str) -> MachineFailed:
        """Return the error with this text, for this group."""
        return MachineFailed(f"group {self._group}: {text}")

    @contextmanager
    def calling(self, method: str, snapshot: str | None = None) -> Iterator[None]:
        """Turn any exception in the block into MachineFailed.

        Args:
            method: the name of the machine's method that the block calls.
            snapshot: describes the snapshot that the method is given, if it is given one.
        """
        try:
            yield
        except BaseException as raised:
            self.fail(method, raised, snapshot)

    def fail(self, method: str, raised: BaseException, snapshot: str | None = None) -> NoReturn:
        """Raise MachineFailed for an exception of the machine's method.  The arguments are those of `calling`."""
        if is_interrupt(raised):
            raise raised  # The user ends the process: that is no fault of the machine.
        culprit = f"{method} of {type_name(self._machine)}"
        if snapshot is None:
            text = f"{culprit} raised {described(raised)}: correct the machine, and start this node again"
        else:
            verb = "failed:" if issubclass(type(raised), RaftplugError) else "raised"
            text = f"{culprit} {verb} {described(raised)}, for {snapshot}: {SNAPSHOT_ADVICE}"
        raise self.error(text) from raised
