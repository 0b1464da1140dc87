"""The operations that one process asks of a group on another: the second and third field of a REQUEST."""

from __future__ import annotations

from types import NoneType
from typing import Any, Final, NamedTuple

from raftplug._base.ids import Id


class Propose(NamedTuple):
    """Append a transition of a session; asked of the leader."""

    session: int
    sequence: int
    below: int
    """The caller never asks again for a lower sequence."""
    transition: bytes


class OpenSession(NamedTuple):
    """Open a session; asked of the leader."""

    name: str | None


class CloseSession(NamedTuple):
    """Drop a session without a name; asked of the leader."""

    session: int


class ReadIndex(NamedTuple):
    """Confirm the index that a linearizable read must wait for; asked of the leader."""

    lease: bool


class Ask(NamedTuple):
    """Answer a query of the state machine."""

    query: bytes
    consistency: str


class Await(NamedTuple):
    """Answer a query of the state machine once the answer is more than "not yet", or after a time as it is then.

    The reply is [whether it is more, the index that it depends on, the answer].
    """

    query: bytes
    hold_ms: int
    seen: int
    """The caller has an answer from the state at this index; 0 is none."""


class Keep(NamedTuple):
    """The answer to the query with the same counter is still wanted.  It has no reply."""


class Administer(NamedTuple):
    """A request of `raftplug.wire.administration`, encoded; asked of the leader."""

    verb: str
    arguments: list[Any]
    configuration_index: int
    """Of the configuration that the request was made for."""


class ShowLeadership(NamedTuple):
    """Give the leader, its term, and how many transfers were asked for in it; asked of the leader."""


class TransferLeadership(NamedTuple):
    """Hand over leadership, if term and transfers are still those that ShowLeadership gave; asked of the leader."""

    target: Id | None
    term: int
    transfers: int


class MakeSnapshot(NamedTuple):
    """Make a snapshot at an index or later; None makes none, and asks for the applied index."""

    least: int | None


class Erase(NamedTuple):
    """Remove from the node's files what the state at an index no longer has.  Index 0 only asks whether it can.

    The reply says what the node waits for, or is None once it is done.
    """

    least: int


class ShowStatus(NamedTuple):
    """Give the replica's row of `raftplug status`."""


Operation = (
    Propose
    | OpenSession
    | CloseSession
    | ReadIndex
    | Ask
    | Await
    | Keep
    | Administer
    | ShowLeadership
    | TransferLeadership
    | MakeSnapshot
    | Erase
    | ShowStatus
)

_OPERATIONS: Final[dict[str, tuple[type[Operation], tuple[Any, ...]]]] = {
    "propose": (Propose, (int, int, int, bytes)),
    "open": (OpenSession, ((str, NoneType),)),
    "close": (CloseSession, (int,)),
    "index": (ReadIndex, (bool,)),
    "read": (Ask, (bytes, str)),
    "wait": (Await, (bytes, int, int)),
    "keep": (Keep, ()),
    "members": (Administer, (str, list, int)),
    "leadership": (ShowLeadership, ()),
    "transfer": (TransferLeadership, (object, int, int)),
    "snapshot": (MakeSnapshot, ((int, NoneType),)),
    "erase": (Erase, (int,)),
    "status": (ShowStatus, ()),
}

_NAMES: Final = {kind: name for name, (kind, _) in _OPERATIONS.items()}


def operation_of(name: str, arguments: list[Any]) -> Operation | None:
    """The operation with that name and arguments, in the order of its fields; None if there is none."""
    kind, types = _OPERATIONS.get(name, (None, ()))
    if kind is None or len(arguments) != len(types) or not all(map(isinstance, arguments, types)):
        return None
    return tuple.__new__(kind, arguments)


def name_of(operation: Operation) -> str:
    """The name by which a REQUEST asks for an operation."""
    return _NAMES[type(operation)]
