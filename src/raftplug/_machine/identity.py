"""`Identity`: how a replica names its code to others, and recognizes it in their names.

The *stored* name of a code is its id by the fingerprint of release 0.4.0, and its label.  Where the present fingerprint
differs, a *tag* at the end of the label has that id, and the machine's `code_parts` that it includes.  Release 0.4.0
keeps tags as text.  A name without one is compared as by that release, so an upgrade asks for no code.

Release 0.5.0 compares tags, but has another fingerprint for code that imports other packages.  The tag of such code has
the id of that release, and an *inner tag* before it has the present one.  To that release it is a part of the label.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from hashlib import sha256
from typing import Any, Final, NamedTuple

_TAG: Final = re.compile(r"(?: @(?P<inner>[0-9a-f]{16}))? #(?P<id>[0-9a-f]{16})(?P<parts>(?: \w+)*)$")


class Code(NamedTuple):
    """The code of a state machine.

    Attributes:
        id: 8 bytes that are equal wherever this replica knows the code to be the same.
        label: helps an operator to find that code; at most 120 bytes of UTF-8.
        stored: its name in entries, snapshots and reports, unless that is `id` and `label`.
        parts: those in the tag; None without a tag.
        previous: its `id` in release 0.5.0, if it is this replica's own code and has an inner tag.
    """

    id: bytes
    label: str
    stored: tuple[bytes, str] | None = None
    parts: frozenset[str] | None = None
    previous: bytes | None = None

    def plain(self) -> tuple[bytes, str]:
        """Return the stored name."""
        return self.stored or (self.id, self.label)


class Identity:
    """The code of one state machine.

    Args:
        code: without its parts.
        earlier: its id in release 0.4.0, if that is another.
        parts, used: the machine's `code_parts` and `used_parts`.
        previous: its id in release 0.5.0, if it needs an inner tag.

    Attributes:
        used: only grows, also by the parts that other members have used.
    """

    def __init__(
        self,
        code: Code,
        earlier: bytes = b"",
        parts: Mapping[str, str] | None = None,
        used: set[str] | None = None,
        previous: bytes | None = None,
    ) -> None:
        self.used = set() if used is None else used
        self._base, self._earlier, self._parts = code, earlier or code.id, parts or {}
        self._previous = previous
        self._code = code if self._earlier == code.id and previous is None else self._tagged(frozenset(self.used))

    @property
    def code(self) -> Code:
        """With the parts that are used so far.  Its `id` never changes."""
        if self.used and self._code.parts != frozenset(self.used):
            self._code = self._tagged(frozenset(self.used))
        return self._code

    def _tagged(self, parts: frozenset[str], has_inner: bool = True) -> Code:
        id, exact = self._base.id, self._id_with(parts)
        label = self._base.label.replace(id[:4].hex(), exact[:4].hex())
        previous = self._previous if has_inner else None
        inner = [f"@{exact.hex()}"] if previous else []
        tag = [f"#{self._id_with(parts, self._previous).hex()}", *sorted(parts)]
        return Code(id, label, (self._earlier, " ".join([label, *inner, *tag])), parts, previous)

    def _id_with(self, parts: Collection[str], id: bytes | None = None) -> bytes:
        values = [(name, self._parts.get(name)) for name in sorted(parts)]
        id = id or self._base.id
        return hashed(id, values) if values else id

    def read(self, id: bytes, label: str) -> Code:
        """Return the code with this stored name."""
        if not (tag := _TAG.search(label)):
            return Code(self._base.id, label, (id, label)) if self._base.id != id == self._earlier else Code(id, label)
        exact = bytes.fromhex(tag["inner"] or tag["id"])
        parts = frozenset(tag["parts"].split())
        self.used.update(parts.intersection(self._parts))
        is_previous = not tag["inner"] and exact == self._id_with(parts, self._previous)
        is_own = exact == self._id_with(parts) or is_previous
        previous = self._previous if is_own and tag["inner"] else None
        return Code(self._base.id if is_own else exact, label[: tag.start()], (id, label), parts, previous)

    def is_covered(self, granted: Code) -> bool:
        """Whether a grant for this code includes all that the machine has used."""
        return granted.parts is None or self.used <= granted.parts

    def to_grant(self, is_mixed: bool, has_050: bool = False) -> Code:
        """Return the code for a grant, without the tags that a member would not heed.

        Args:
            is_mixed: a member runs release 0.4.0.
            has_050: a member runs release 0.5.0 or an earlier one.
        """
        if is_mixed:
            return self.read(self._earlier, self.code.label)
        if has_050 and self._previous:
            return self._tagged(frozenset(self.used), has_inner=False)
        return self.code

    def is_current(self, granted: Code, is_mixed: bool, has_050: bool = False) -> bool:
        """Whether a grant for this code says as much as a new one would."""
        if granted.parts is None:
            return is_mixed or self.code.parts is None
        if granted.previous != (None if has_050 else self._previous):
            return False
        return not is_mixed and self.is_covered(granted)


def hashed(*parts: Any) -> bytes:
    """Return an id for some plain values."""
    return sha256(ascii(parts).encode()).digest()[:8]
