"""Builds the errors that both the compiled and the pure-Python Raft core raise, so that they are identical."""

from __future__ import annotations

from typing import Any, Final

from raftplug.base.constants import ENTRY_HEADER_BYTES, LAST_MESSAGE_KIND, LIMIT
from raftplug.base.ids import Id
from raftplug.errors import (
    ClusterError,
    InvalidArgument,
    InvariantViolated,
    MalformedBlock,
    MalformedMessage,
    ResultEvicted,
    TooLarge,
)

LARGEST_INDEX: Final = LIMIT - 2
"""The highest possible entry index.  The index after it, used as the exclusive end of a range, is still below LIMIT."""


def whole(name: str, value: object) -> int:
    """Return `value` as an int in [0, 2^63).  `name` identifies the argument in error messages.

    Raises:
        TypeError: `value` is not an int.
        InvariantViolated: `value` is out of range.
    """
    if type(value) is int and 0 <= value < LIMIT:
        return value
    number = place(name, value)
    if not 0 <= number < LIMIT:
        raise InvariantViolated(f"{name} must be in [0, 2^63), not {number}")
    return number


def place(name: str, value: object) -> int:
    """Return `value` as an int of any size, for methods that check the range themselves.

    Raises:
        TypeError: `value` is not an int.
    """
    if not isinstance(value, int):
        raise TypeError(f"{name} must be an int, not {type(value).__name__}")
    return int.__index__(value)  # Converts a subclass, such as an enum, to an exact int.


def not_bytes(name: str, value: object) -> TypeError:
    """Return the error for an argument that is not bytes.  The message matches that of Cython's own type check."""
    return TypeError(f"Argument '{name}' has incorrect type (expected bytes, got {type(value).__name__})")


def wrong_uuids() -> InvariantViolated:
    """Return the error for a frame whose cluster id or data directory id is not 16 bytes long."""
    return InvariantViolated("the ids of a cluster and of a data directory must have 16 bytes each")


def base_checksum_too_large(checksum: int) -> InvariantViolated:
    """Return the error for a checksum that is too large to be a CRC-32."""
    return InvariantViolated(f"a chain value must be in [0, 2^32), not {checksum}")


def kind_too_large(kind: int) -> InvariantViolated:
    """Return the error for an entry kind that does not fit into one byte."""
    return InvariantViolated(f"the kind of an entry must be in [0, 256), not {kind}")


def payload_too_long(length: int) -> InvariantViolated:
    """Return the error for a payload whose length does not fit into four bytes."""
    return InvariantViolated(f"the payload of an entry must be shorter than 2^32 bytes, not {length}")


def term_goes_back(term: int, last_term: int) -> InvariantViolated:
    """Return the error for appending an entry whose term is lower than the last entry's."""
    return InvariantViolated(f"cannot append an entry of term {term} after one of term {last_term}")


def log_full() -> InvariantViolated:
    """Return the error for appending to a log that has reached the last possible index."""
    return InvariantViolated("the log holds the last possible index, 2^63 - 2")


def base_index_too_large(index: int) -> InvariantViolated:
    """Return the error for a log whose base (its last compacted index) is so high that no entry could follow it."""
    return InvariantViolated(f"an index must be below 2^63 - 1, not {index}")


def outside(what: str, index: int, lowest: int, highest: int) -> InvariantViolated:
    """Return the error for an index argument outside [lowest, highest]."""
    return InvariantViolated(f"{what} must be in [{lowest}, {highest}], not {index}")


def not_next(first: int, last_index: int) -> InvariantViolated:
    """Return the error for calling `Log.extend` with an index that does not directly follow the log."""
    return InvariantViolated(f"cannot extend a log that ends at {last_index} from index {first}")


def not_in_block(first: int) -> InvariantViolated:
    """Return the error for calling `Log.extend` with an index that is not among the given entries."""
    return InvariantViolated(f"the block does not hold entry {first}")


def no_entry(index: int, base_index: int, last_index: int) -> IndexError:
    """Return the error for an index outside the log."""
    return IndexError(f"no entry {place('index', index)}: the log holds {base_index + 1} to {last_index}")


def no_entries(lo: int, hi: int, base_index: int, last_index: int) -> IndexError:
    """Return the error for a range that is not entirely within the log."""
    first, end = place("lo", lo), place("hi", hi)
    return IndexError(f"no entries {first} to {end - 1}: the log holds {base_index + 1} to {last_index}")


def empty_block() -> MalformedBlock:
    """Return the error for an empty block (batch of encoded entries).  Heartbeats have no block, so never cause it."""
    return MalformedBlock("an empty block")


def header_cut(index: int, left: int) -> MalformedBlock:
    """Return the error for a block (batch of encoded entries) that ends within an entry's header."""
    return MalformedBlock(f"entry {index}: its header is cut off after {left} of {ENTRY_HEADER_BYTES} bytes")


def wrong_index(index: int, found: int) -> MalformedBlock:
    """Return the error for an entry that does not have the expected `index`, or whose index is out of range."""
    if index > LARGEST_INDEX:
        return MalformedBlock(f"entry {index}: an index must be below 2^63 - 1")
    return MalformedBlock(f"entry {index}: the block says index {found}")


def wrong_term(index: int, term: int, lowest: int, highest: int) -> MalformedBlock:
    """Return the error for an entry whose term is below the previous entry's, or above the sender's."""
    return MalformedBlock(f"entry {index}: term {term} is not in [{lowest}, {highest}]")


def payload_cut(index: int, length: int, left: int) -> MalformedBlock:
    """Return the error for a block (batch of encoded entries) that ends within an entry's payload."""
    return MalformedBlock(f"entry {index}: its payload is cut off after {left} of {length} bytes")


def wrong_check(index: int) -> MalformedBlock:
    """Return the error for a checksum mismatch, which means that this entry or an earlier one is corrupt."""
    return MalformedBlock(f"entry {index}: its checksum is wrong")


def other_content(index: int, term: int) -> MalformedBlock:
    """Return the error for a violation of Log Matching (Ongaro 2014, figure 3.2).

    That is, two entries have the same index and term, but different content.
    """
    return MalformedBlock(f"entry {index}: differs from the entry of the same term {term} in this log")


def gap(index: int, last_index: int) -> MalformedBlock:
    """Return the error for stored entries that begin at `index`, and so do not continue the log."""
    return MalformedBlock(f"entry {index}: does not follow entry {last_index}")


def base_differs(index: int) -> MalformedBlock:
    """Return the error for a stored entry that has the snapshot's last index, but another term or checksum."""
    return MalformedBlock(f"entry {index}: is not the entry that the snapshot ends with")


PROGRESS_FIELDS = (
    "peer",
    "match",
    "next",
    "state",
    "pending_snapshot",
    "commit",
    "asked",
    "round",
    "since",
    "doubted",
    "lost",
    "contact",
    "sent",
    "paused",
)
MESSAGE_FIELDS = ("kind", "term", "index", "log_term", "commit", "context", "hint")


def message_fields(*values: object) -> tuple[int, ...]:
    """Validate the seven numeric fields of a message, and return them as ints.

    Raises:
        TypeError: a field is not an int.
        InvariantViolated: a field is out of range.
    """
    numbers = tuple(whole(name, value) for name, value in zip(MESSAGE_FIELDS, values, strict=True))
    if not 1 <= numbers[0] <= LAST_MESSAGE_KIND:
        raise InvariantViolated(f"the kind of a message must be in [1, {LAST_MESSAGE_KIND}], not {numbers[0]}")
    return numbers


def deleted(name: str) -> AttributeError:
    """Return the error for deleting an attribute that must always have a value."""
    return AttributeError(f"{name} must have a value: it is not deleted")


def copied(thing: object) -> TypeError:
    """Return the error for copying or pickling a stateful object, whose copy would diverge or share parts with it."""
    return TypeError(f"a {type(thing).__name__} must not be copied or pickled")


def message_cut(length: int) -> MalformedMessage:
    """Return the error for a message that is shorter than its header."""
    return MalformedMessage(f"a message has at least 50 bytes, not {length}")


def unknown_kind(kind: int) -> MalformedMessage:
    """Return the error for a message kind that this release does not know."""
    return MalformedMessage(f"unknown kind of message: {kind}")


def wrong_flag(flag: int) -> MalformedMessage:
    """Return the error for a message whose flag is neither 0 nor 1."""
    return MalformedMessage(f"the flag of a message must be 0 or 1, not {flag}")


def number_too_large(*values: int) -> MalformedMessage:
    """Return the error for a decoded term, index, log_term, commit, context or hint that exceeds 63 bits."""
    name, value = next((n, v) for n, v in zip(MESSAGE_FIELDS[1:], values, strict=True) if v >= LIMIT)
    return MalformedMessage(f"the {name} of a message must be below 2^63, not {value}")


def describe(thing: Any, names: tuple[str, ...]) -> str:
    """Return the `repr` of a Log, Progress or Message, showing the attributes in `names`."""
    return f"{type(thing).__name__}({', '.join(f'{name}={getattr(thing, name)!r}' for name in names)})"


def result_too_large(size: bytes, executed: bool = True) -> TooLarge:
    """Return the error for a result that is too large to deliver.

    `size` is its length in bytes, as ASCII text.  Pass `executed=False` for the answer to a read.
    """
    what = "the transition was executed, and its result" if executed else "the answer"
    many = size.decode("ascii", "replace")
    text = f"{what} has {many} bytes, more than can be delivered: let the state machine give it in parts"
    return TooLarge(text, executed)


def result_evicted(session: str | None, sequence: int) -> ResultEvicted:
    """Return the error for a retried write whose result the group has evicted."""
    return ResultEvicted(
        f"sequence {sequence} of session {session!r} was executed once, and is not executed again, but the group has "
        "evicted its result: continue with the next sequence number. To keep more results, raise max_session_bytes"
    )


def no_state(witness: Id) -> InvalidArgument:
    """Return the error with which a witness rejects a request for its state."""
    text = "is a witness: it votes, and keeps no state machine that could be read or saved; ask another node"
    return InvalidArgument(f"{witness} {text}")


class NoLeader(str):
    """A reason for `unanswered`: some of the group's nodes are known, but no leader is."""


class NoNodes(str):
    """A reason for `unanswered`: the transport works, but no node of the group was found."""


def unanswered(error: ClusterError, reason: str) -> ClusterError:
    """Record on `error` why a request got no response, and return `error`.

    `reason` may be a subclass of str, such as `NoLeader`.  The CLI uses that class to choose a hint for the user.
    """
    error._reason = reason
    return error


DIVERGED_REMEDY = "upgrade raftplug on every member and start them all: this replica then copies the leader's state"
