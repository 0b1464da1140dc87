"""The client side of a correction, by which an operator replaces attributes of a replicated object.

The client first requests a preview, and then proposes the log entry.  classes/corrections/ executes both.
"""

from __future__ import annotations

from typing import Any, Final, NamedTuple

from raftplug.classes import calls
from raftplug.client.client import Client
from raftplug.client.objects.export import addressed, check_key
from raftplug.errors import InvalidArgument, QueryFailed, Unavailable, UpgradePending
from raftplug.machine.adapters import MigrationFailed

_NEEDS_UPGRADE: Final = "corrections work once every member runs raftplug 0.6 or later: nothing was changed"


class Preview(NamedTuple):
    """What a correction would do to an object as it is now.

    Attributes:
        key: the object's key; None for a single instance.
        revision: a string that changes whenever the object changes.
        values: the encoded new value of each attribute that would change.
        differences: the parts that would change.  Each has a "path", and JSON strings under "before", "after" or both.
        type_changes: the parts whose type would change.  Each has a "path", and the types "before" and "after".
        is_unmigrated: whether the preview refers to the object as it is stored, because migrating the object fails.
    """

    key: str | None
    revision: str
    values: dict[str, Any]
    differences: list[dict[str, str]]
    type_changes: list[dict[str, str]]
    is_unmigrated: bool = False


def preview(client: Client, key: str | None, text: str, *, as_is: bool, secrets: bool, timeout: float) -> Preview:
    """Return what a correction would change, without changing anything.

    The group converts the new values to the attributes' types, and compares them with the stored values.

    Args:
        client: a client of the object's group.
        key: the object's key; None if the group has a single instance.
        text: a JSON object with the new attribute values.
        as_is: store a JSON value unconverted if neither an annotation nor a stored value gives its type.
        secrets: show the values of secrets in the differences.
        timeout: the longest wait for each request, in seconds.

    Raises:
        InvalidArgument: there is no such object or attribute, or a value is invalid for its attribute.
        Unavailable: a member runs a release without corrections.
    """
    check_key(client, key, timeout)
    try:
        answer, is_unmigrated = _ask(client, key, {calls.PREVIEW: [text, as_is, secrets]}, timeout)
    except QueryFailed as error:
        if error.kind == InvalidArgument.__name__:
            raise InvalidArgument(error.message) from None
        if error.message.startswith(calls.UNKNOWN):
            require_base_class(client, timeout)
        if error.kind == UpgradePending.__name__:
            raise Unavailable(_NEEDS_UPGRADE) from None
        raise
    return Preview(key, answer["revision"], answer["set"], answer["differences"], answer["type_changes"], is_unmigrated)


def _ask(client: Client, key: str | None, request: Any, timeout: float) -> tuple[Any, bool]:
    """Send a preview query to an object.  Return the response, and whether it refers to the unmigrated object.

    Normally an object is first migrated to the current version of its class.  If that migration fails, the query is
    repeated against the unmigrated object, as it is stored, so that an operator can correct the offending values.
    """
    try:
        return client.read(addressed(key, request), timeout), False
    except QueryFailed as error:
        if error.kind != MigrationFailed.__name__:
            raise
    try:
        return client.read({"key": key, calls.UNMIGRATED: request}, timeout), True
    except QueryFailed as error:
        if error.kind == MigrationFailed.__name__:
            raise InvalidArgument(f"the object would still fail with these values: {error.message}") from None
        raise


def require_base_class(client: Client, timeout: float) -> None:
    """Raise InvalidArgument if the group runs a bare class, that is, one that does not derive from `Replicated`.

    A bare class has no change tracking and no timers.
    """
    try:
        # The result is irrelevant.  What matters is that only a class derived from `Replicated` answers this query.
        client.read({calls.SEALED: None}, timeout)
    except QueryFailed:
        raise InvalidArgument("this command needs a class that derives from raftplug.Replicated") from None


def correct(client: Client, seen: Preview, reason: str, timeout: float) -> int | None:
    """Apply the correction that `preview` returned as `seen`, and return the log index at which it was applied.

    The index is None if the correction was executed, but the group no longer has its cached result.

    The client's session ensures that the entry is executed once, however often it is sent.  A retry after a lost
    response therefore cannot conflict with the change that the first attempt made.

    Raises:
        TransitionFailed: the object has changed since the preview, or the new values fail a check that applies to
            every replicated call, such as the state's size quota.
    """
    correction = {"reason": reason, "revision": seen.revision, "set": seen.values}
    request = {calls.CORRECT: correction}
    entry = {"key": seen.key, calls.UNMIGRATED: request} if seen.is_unmigrated else addressed(seen.key, request)
    index: int | None = client.propose(entry, timeout)
    return index
