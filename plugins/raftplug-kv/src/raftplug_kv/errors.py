"""The errors of the byte key-value store.  The messages are those of etcd, because etcd clients match on them."""

from __future__ import annotations

from typing import ClassVar, Final

from raftplug.errors import InvalidArgument

__all__ = [
    "InvalidRequest",
    "InvalidValue",
    "KVError",
    "LeaseExists",
    "LeaseNotFound",
    "OutOfRange",
    "ResponseTooLarge",
    "Unsupported",
]

USE_BYTES: Final = 'write b"…" or text.encode(), or use a DistributedDict for text and other values'


class InvalidValue(InvalidArgument, ValueError):
    """A `DistributedDict` cannot decode a stored item; the message names its key."""


class Unsupported(InvalidArgument):
    """The group is still at an old state machine version that lacks this request; nothing was changed."""


class NotInRange(InvalidArgument):
    """Raised by a client when the state machine reports `OutOfRange`, for example for a compacted revision."""


class KVError(ValueError):
    """A request was refused; nothing was changed.

    Attributes:
        code: the gRPC status code.
    """

    code: ClassVar[int] = 3


class InvalidRequest(KVError):
    """The request is invalid, regardless of the state."""


class LeaseNotFound(KVError):
    """There is no such lease: it has expired, was revoked, or was never granted."""

    code = 5

    def __init__(self) -> None:
        super().__init__("etcdserver: requested lease not found")


class LeaseExists(KVError):
    """A lease with this id already exists."""

    code = 9

    def __init__(self) -> None:
        super().__init__("etcdserver: lease already exists")


class OutOfRange(KVError):
    """A revision or a TTL is out of range."""

    code = 11


class ResponseTooLarge(KVError):
    """The response would be too large to deliver, so the request was not executed."""

    code = 8

    def __init__(self, message: str = "the response would exceed 8 MiB: use a limit, or a smaller range") -> None:
        super().__init__(message)


def require_bytes(value: object, what: str) -> None:
    """Raise InvalidArgument, with a hint on how to fix the call, unless the argument `value` is bytes-like."""
    if not isinstance(value, (bytes, bytearray, memoryview)):
        raise InvalidArgument(f"{what} must be bytes, not {type(value).__name__}: {USE_BYTES}")


def compacted() -> OutOfRange:
    """Return the error for a revision that has been compacted."""
    return OutOfRange("etcdserver: mvcc: required revision has been compacted")


def future() -> OutOfRange:
    """Return the error for a revision that does not exist yet."""
    return OutOfRange("etcdserver: mvcc: required revision is a future revision")
