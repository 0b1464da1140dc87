"""`Identity`: how a replica names its code for other replicas, and recognizes its code in the names that they send.

The *stored name* of some code is a pair: its id by the fingerprint rules of release 0.4.0, and its label.  If the
current fingerprint is different, a *tag* at the end of the label ("#<id> <part> ...") carries the current id and the
names of the `code_parts` that this id covers.  Release 0.4.0 treats a tag as ordinary label text.  A name without a tag
is compared by that release's rules, so upgrading raftplug does not make a group ask for different code.

Release 0.5.0 compares tags, but computes a different fingerprint for code that imports other packages.  For such code,
the tag carries the 0.5.0 id, and an *inner tag* before it ("@<id>") carries the current id.  Release 0.5.0 treats the
inner tag as label text.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from hashlib import sha256
from typing import Any, Final, NamedTuple

_TAG: Final = re.compile(r"(?: @(?P<inner>[0-9a-f]{16}))? #(?P<id>[0-9a-f]{16})(?P<parts>(?: \w+)*)$")


class Code(NamedTuple):
    """Identifies the code of a state machine.

    Attributes:
        id: 8 bytes.  Two `Code` values have the same id whenever this replica knows that they mean the same code.
        label: a description that helps an operator to find the code; at most 120 bytes of UTF-8.
        stored: the (id, label) written in entries, snapshots and reports; None if that is simply (`id`, `label`).
        parts: the names of the `code_parts` in the stored label's tag; None if the label has no tag.
        previous: the code's id in release 0.5.0.  Set only if this is the local code and its name has an inner tag.
    """

    id: bytes
    label: str
    stored: tuple[bytes, str] | None = None
    parts: frozenset[str] | None = None
    previous: bytes | None = None

    def plain(self) -> tuple[bytes, str]:
        """Return the stored name: the (id, label) to write in entries, snapshots and reports."""
        return self.stored or (self.id, self.label)


class Identity:
    """Identifies the local state machine's code, and translates to and from the code names that replicas exchange.

    Args:
        code: the code's id and label, not counting any `code_parts`.
        earlier: the code's id in release 0.4.0, if that is different.
        parts, used: the state machine's `code_parts` and `used_parts`.
        previous: the code's id in release 0.5.0, if its name needs an inner tag (see the module docstring).
        is_stable: whether the state machine declares `stable_transitions`.

    Attributes:
        used: the names of the parts used so far, including those that other members have used.  It only grows.
    """

    def __init__(
        self,
        code: Code,
        earlier: bytes = b"",
        parts: Mapping[str, str] | None = None,
        used: set[str] | None = None,
        previous: bytes | None = None,
        is_stable: bool = False,
    ) -> None:
        self._is_stable = is_stable
        self.used = set() if used is None else used
        self._base, self._earlier, self._parts = code, earlier or code.id, parts or {}
        self._previous = previous
        self._code = code if self._earlier == code.id and previous is None else self._tagged(frozenset(self.used))

    @property
    def code(self) -> Code:
        """The local code, with a stored name that lists the `code_parts` used so far.  Its `id` never changes."""
        if self.used and self._code.parts != frozenset(self.used):
            self._code = self._tagged(frozenset(self.used))
        return self._code

    @property
    def is_portable(self) -> bool:
        """Whether the state machine vouches that all hosts with its fingerprint compute the same outcomes.

        It does so by declaring `stable_transitions`, until it uses a part for which `code_parts` has no value.
        """
        return self._is_stable and self.used <= self._parts.keys()

    def _tagged(self, parts: frozenset[str]) -> Code:
        """Return the local code, with a stored label whose tag covers `parts`."""
        id, exact = self._base.id, self._id_with(parts)
        label = self._base.label.replace(id[:4].hex(), exact[:4].hex())
        previous = self._previous
        inner = [f"@{exact.hex()}"] if previous else []
        tag = [f"#{self._id_with(parts, self._previous).hex()}", *sorted(parts)]
        return Code(id, label, (self._earlier, " ".join([label, *inner, *tag])), parts, previous)

    def _id_with(self, parts: Collection[str], id: bytes | None = None) -> bytes:
        """Return `id`, by default the local code's, combined with the local values of the named `code_parts`."""
        values = [(name, self._parts.get(name)) for name in sorted(parts)]
        id = id or self._base.id
        return hashed(id, values) if values else id

    def read(self, id: bytes, label: str) -> Code:
        """Parse a stored name.  If it means the local code, by any release's rules, the result has the local id.

        The `code_parts` in its tag are added to `used`, if this state machine declares them.
        """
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
        """Return whether the code named in a grant covers all the `code_parts` used so far."""
        return granted.parts is None or self.used <= granted.parts

    def is_current(self, granted: Code) -> bool:
        """Return whether the code named in a grant entry is still as specific as `code`."""
        if granted.parts is None:
            return self.code.parts is None
        return granted.previous == self._previous and self.is_covered(granted)


def hashed(*parts: Any) -> bytes:
    """Return an 8-byte hash of plain values, for use as a code id."""
    return sha256(ascii(parts).encode()).digest()[:8]
