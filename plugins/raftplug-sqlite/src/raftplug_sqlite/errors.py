"""Converts error results into `sqlite3` exceptions."""

from __future__ import annotations

import re
import sqlite3
from contextlib import closing
from difflib import get_close_matches
from typing import Final

import apsw

from raftplug.outcomes import set_executed
from raftplug_sqlite.results import Result


class TransactionEnded(sqlite3.OperationalError):
    """The transaction was rolled back.  Call `rollback`, and then retry the transaction.

    Attributes:
        sqlite_errorcode (int): the numeric value of SQLITE_ABORT_ROLLBACK.
        sqlite_errorname: "SQLITE_ABORT_ROLLBACK".
    """

    sqlite_errorcode, sqlite_errorname = apsw.SQLITE_ABORT_ROLLBACK, "SQLITE_ABORT_ROLLBACK"

    def __init__(self, *args: object) -> None:
        super().__init__(*args)
        set_executed(self, False)


_CLASSES: Final[dict[str, type[sqlite3.Error]]] = {
    **dict.fromkeys(("ConstraintError", "MismatchError"), sqlite3.IntegrityError),
    **dict.fromkeys(("BindingsError", "TypeError", "ValueError"), sqlite3.ProgrammingError),
    **dict.fromkeys(("TooBigError", "OverflowError"), sqlite3.DataError),
    **dict.fromkeys(("NotADBError", "CorruptError"), sqlite3.DatabaseError),
    **dict.fromkeys(("Ended", "Conflict"), TransactionEnded),
}
_CODES: Final = {  # SQLite error codes for results that carry no "code".
    "Busy": apsw.SQLITE_BUSY,
    "Conflict": apsw.SQLITE_BUSY_SNAPSHOT,
    "ConstraintError": apsw.SQLITE_CONSTRAINT,
    "Ended": apsw.SQLITE_ABORT_ROLLBACK,
    "FullError": apsw.SQLITE_FULL,
    "InterruptError": apsw.SQLITE_INTERRUPT,
    "MismatchError": apsw.SQLITE_MISMATCH,
    "NotADBError": apsw.SQLITE_NOTADB,
    "NotReadOnly": apsw.SQLITE_READONLY,
    "Refused": apsw.SQLITE_AUTH,
    "TooBigError": apsw.SQLITE_TOOBIG,
}
_NOTES: Final = {  # Added as exception notes, because programs compare the messages.
    "Busy": "`raftplug sql transactions` names the transaction that has the database.",
    "Ended": "It may also have been ended by `raftplug sql kill`.",
}
_ADVICE: Final = {  # More notes, by the start of the message in lower case.
    'near "update": syntax error': "SQLite has no FOR UPDATE.  For a locking read, write it as /* FOR UPDATE */.",
    "'utf-8' codec can't decode": "To return text that is not valid UTF-8 from a write, use CAST(… AS BLOB).",
    "this form of pragma": "Only foreign_keys, defer_foreign_keys, user_version and application_id can be set.",
}
_REFUSALS: Final = {"Busy", "Conflict", "CursorLost", "Ended", "FullError", "NotReadOnly"}  # Nothing was stored.
_NAMES: Final = {**apsw.mapping_result_codes, **apsw.mapping_extended_result_codes}


def _misspelling(result: Result) -> str:
    """Return a "no such pragma" hint if `result` rejects a pragma that SQLite does not know.  Otherwise return "".

    The client appends this hint to the error message.  The state machine cannot, because its message is part of a
    replicated result, which must not change.
    """
    if result["error"] != "Refused" or not (match := re.match(r"this form of PRAGMA (\S+)", result["message"])):
        return ""
    with closing(apsw.Connection(":memory:")) as db:
        known = db.pragma("pragma_list")
    if match[1] in known:
        return ""
    near = get_close_matches(match[1], known, 1)
    return ": SQLite has no such pragma" + "".join(f"; did you mean {each!r}?" for each in near)


def exception_of(result: Result) -> sqlite3.Error:
    """Return the `sqlite3` exception for an error result."""
    error = _CLASSES.get(result["error"], sqlite3.OperationalError)(result["message"] + _misspelling(result))
    error.sqlite_errorcode = result.get("code") or _CODES.get(result["error"], apsw.SQLITE_ERROR)
    error.sqlite_errorname = str(_NAMES.get(error.sqlite_errorcode, "unknown"))
    if note := _NOTES.get(result["error"]):
        error.add_note(note)
    for start, advice in _ADVICE.items():
        if result["message"].lower().startswith(start):
            error.add_note(advice)
    return set_executed(error, result["error"] not in _REFUSALS)


def refusal(kind: type[sqlite3.Error], message: str) -> sqlite3.Error:
    """Return an exception for a call that is rejected before it is sent, marked as not executed."""
    return set_executed(kind(message), False)


def checked(result: Result) -> Result:
    """Return the result unchanged, or raise the corresponding `sqlite3` exception if it is an error."""
    if "error" in result:
        raise exception_of(result)
    return result
