"""Defers savepoint statements until a transaction's next write.  No query can observe the difference."""

import re
from typing import Final

import apsw

from raftplug_sqlite.syntax import tokens, verb_of

VERBS: Final = frozenset({"savepoint", "release", "rollback"})
_MAX_UNSENT: Final = 1000
_PLAIN: Final = re.compile(
    r'(savepoint|release(?: savepoint)?|rollback(?: transaction)? to(?: savepoint)?) ([a-z_]\w{,99}|"[\w-]{1,99}");?',
    re.ASCII | re.IGNORECASE,
)


def follow(names: list[bytes], sql: str) -> None:
    """Update the names of all open savepoints, outermost first, after a savepoint statement has succeeded."""
    verb, text = verb_of(sql), [token[0] for token in tokens(sql) if token[0] != ";"][-1]
    if text[0] in "'\"`[":
        text = text[1:-1] if text[0] == "[" else text[1:-1].replace(text[0] * 2, text[0])
    name = text.encode().lower()  # SQLite ignores the case of ASCII letters only.
    if verb != "savepoint":
        while names.pop() != name:
            pass
    if verb != "release":
        names.append(name)


class Savepoints:
    """Tracks a transaction's innermost savepoints on the client.

    A statement about an untracked savepoint, or one with unusual syntax, is not deferred and goes to the nodes.

    Attributes:
        unsent: the deferred statements, which must run before the next write.
        sent: how many of the tracked savepoints exist on the nodes.  The statements that create the others are at the
            end of `unsent`.
    """

    def __init__(self) -> None:
        self.unsent: list[str] = []
        self._names: list[str] = []
        self.sent = 0

    def _parsed(self, sql: str) -> tuple[str, str, int]:
        """Parse a savepoint statement.  Return its verb, the savepoint's name, and that savepoint's stack position.

        The verb is "savepoint", "release" or "rollback".  It is empty if the statement might fail, because its syntax
        is unusual or it names a savepoint that the client does not track.
        """
        match = _PLAIN.fullmatch(sql.strip(" \t\r\n"))
        if not match or match[2].upper() in apsw.keywords:
            return "", "", 0
        verb, name = match[1].split()[0].lower(), match[2].strip('"').lower()
        if verb == "savepoint":
            return verb, name, len(self._names)
        place = next((each for each in reversed(range(len(self._names))) if self._names[each] == name), None)
        return ("", "", 0) if place is None else (verb, name, place)

    def defer(self, sql: str) -> bool:
        """Defer a savepoint statement and return True, or return False if the nodes must run it now."""
        verb, name, place = self._parsed(sql)
        if not verb or len(self.unsent) >= _MAX_UNSENT or (verb == "rollback" and place < self.sent):
            return False
        kept = self.unsent[: len(self.unsent) - len(self._names) + max(place + (verb == "rollback"), self.sent)]
        self.unsent = [*kept, sql] if verb == "savepoint" or place < self.sent else kept
        self._names[place:], self.sent = [] if verb == "release" else [name], min(place, self.sent)
        return True

    def ran(self, sql: str | None, has_failed: bool) -> None:
        """Update the savepoint stack after the nodes have run all deferred statements, plus one more statement.

        Args:
            sql: that extra statement if it is SAVEPOINT, RELEASE or ROLLBACK TO, and None otherwise.
            has_failed: whether it failed.  If a savepoint statement failed, all tracked savepoints are forgotten.
        """
        if sql is not None:
            verb, name, place = ("", "", 0) if has_failed else self._parsed(sql)
            self._names[place:] = [name] if verb in ("savepoint", "rollback") else []
        self.unsent, self.sent = [], len(self._names)
