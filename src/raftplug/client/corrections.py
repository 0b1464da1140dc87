"""The caller's side of a correction: the preview, and then the entry.  classes/corrections/ executes both."""

from __future__ import annotations

from typing import Any, Final, NamedTuple

from raftplug._machine.adapters import MigrationFailed
from raftplug.classes import calls
from raftplug.client.client import Client
from raftplug.client.export import addressed, check_key
from raftplug.errors import InvalidArgument, QueryFailed, Unavailable, UpgradePending

_NEEDS_UPGRADE: Final = "corrections work once every member runs raftplug 0.6 or later: nothing was changed"


class Preview(NamedTuple):
    """What a correction would do to an object as it is now.

    Attributes:
        key: that of the object; None for a single instance.
        revision: a text that each change of the object alters.
        values: the encoded value of each attribute that would change.
        differences: the parts that would change.  Each has a "path", and the JSON text "before", "after" or both.
        type_changes: the parts that would get another type.  Each has a "path", and the types "before" and "after".
        is_unmigrated: whether all this is about the object as it is stored, since its migration fails.
    """

    key: str | None
    revision: str
    values: dict[str, Any]
    differences: list[dict[str, str]]
    type_changes: list[dict[str, str]]
    is_unmigrated: bool = False


def preview(client: Client, key: str | None, text: str, *, as_is: bool, secrets: bool, timeout: float) -> Preview:
    """Have the group convert the attributes in a JSON object to their types, and compare them with the stored ones.

    Raises:
        InvalidArgument: there is no such object or attribute, or a value does not fit.
        Unavailable: a member runs a release without corrections.
    """
    check_key(client, key, timeout)
    try:
        answer, is_unmigrated = _ask(client, key, {calls.PREVIEW: [text, as_is, secrets]}, timeout)
    except QueryFailed as error:
        if error.kind == InvalidArgument.__name__:
            raise InvalidArgument(error.message) from None
        is_unknown = error.message.startswith(calls.UNKNOWN)
        if is_unknown:
            require_base_class(client, timeout)  # A bare class refuses in the same words as an earlier release.
        if is_unknown or error.kind == UpgradePending.__name__:
            raise Unavailable(_NEEDS_UPGRADE) from None
        raise
    return Preview(key, answer["revision"], answer["set"], answer["differences"], answer["type_changes"], is_unmigrated)


def _ask(client: Client, key: str | None, request: Any, timeout: float) -> tuple[Any, bool]:
    """Return the answer to a preview, and whether it is about the unmigrated object."""
    try:
        return client.read(addressed(key, request), timeout), False
    except QueryFailed as error:
        if error.kind != MigrationFailed.__name__:
            raise
        failure = error.message
    try:
        return client.read({"key": key, calls.UNMIGRATED: request}, timeout), True
    except QueryFailed as error:
        if error.kind == MigrationFailed.__name__:
            raise InvalidArgument(f"the object would still fail with these values: {error.message}") from None
        if "use raftplug.objects" in error.message:  # So a keyed group refuses any unknown request.
            raise Unavailable(f"{failure}; it can be corrected once every member runs raftplug 0.7 or later") from None
        raise


def require_base_class(client: Client, timeout: float) -> None:
    """Raise InvalidArgument if the group runs a bare class, whose state is not tracked and has no timers."""
    try:
        client.read({calls.SEALED: None}, timeout)
    except QueryFailed:
        raise InvalidArgument("this command needs a class that derives from raftplug.Replicated") from None


def correct(client: Client, seen: Preview, reason: str, timeout: float) -> int | None:
    """Log a correction, and return the index of its entry; None if the group no longer keeps that answer.

    The client's session executes the entry once, however often it is sent.  So a lost answer cannot turn into a
    conflict with the correction's own change.

    Raises:
        TransitionFailed: the object has changed since the preview, or a call would be refused these values.
    """
    correction = {"reason": reason, "revision": seen.revision, "set": seen.values}
    request = {calls.CORRECT: correction}
    entry = {"key": seen.key, calls.UNMIGRATED: request} if seen.is_unmigrated else addressed(seen.key, request)
    index: int | None = client.propose(entry, timeout)
    return index
