"""A state machine's exception: whether it is a result, and what a caller learns besides its kind and message.

A failure is sent as [kind, message].  The fields of a declared exception are part of the replicated result, which is
[kind, [message, fields]] then.  The place is not: it differs between replicas whose code was edited.  It is a third
element in the process that executed the call, and reaches other processes in a reply of its own.
"""

from __future__ import annotations

import dis
import logging
import sys
from pathlib import Path
from types import TracebackType
from typing import Any, Final, TypeVar

from raftplug._machine.legacy import is_own_in_050, roots_of
from raftplug._util.foreign import MOST, is_a, log_raised, text_of, type_name
from raftplug._util.libraries import is_application, package_of
from raftplug.errors import LocalFailure, QueryFailed, TransitionFailed

E = TypeVar("E", TransitionFailed, QueryFailed)

FIELDS: Final = "_raftplug_fields"
"""The key in an exception's `__dict__` under which an adapter leaves its encoded fields."""

_logger = logging.getLogger("raftplug.machine")
_RAISE: Final = bytes([dis.opmap["RAISE_VARARGS"]])
_VALIDATORS: Final = ("raftplug.kit.", "raftplug.leases", "raftplug.reading", "raftplug_")  # They raise for machines.
_TRACEBACK: Final = BaseException.__dict__["__traceback__"].__get__  # A subclass can override these.
_ATTRIBUTES: Final = BaseException.__dict__["__dict__"].__get__
_ERRNO: Final = OSError.__dict__["errno"]  # A subclass can have a property of that name.
_CAUSE: Final = BaseException.__dict__["__cause__"]
_CONTEXT: Final = BaseException.__dict__["__context__"]
_CHAIN: Final = 1_000
_SQLITE_STORAGE: Final = {
    3: "access permission denied",
    5: "database is locked",
    6: "database table is locked",
    7: "out of memory",
    8: "attempt to write a readonly database",
    10: "disk I/O error",
    11: "database disk image is malformed",
    13: "database or disk is full",
    14: "unable to open database file",
    15: "locking protocol",
    26: "file is not a database",
}
"""SQLite's primary result codes that depend on the host, and their messages."""
_MOST_LOGGED: Final = 1_000
_logged: set[tuple[str, int, str]] = set()


def is_exhausted(raised: BaseException) -> bool:
    """Whether an exception says that this process has no memory left, or that its system or storage failed."""
    if is_a(raised, LocalFailure) or _is_of_sqlite_storage(raised):
        return True
    return is_a(raised, MemoryError) or (is_a(raised, OSError) and isinstance(_ERRNO.__get__(raised), int))


def _is_of_sqlite_storage(raised: BaseException) -> bool:
    for module, attribute in (("sqlite3", "sqlite_errorcode"), ("apsw", "result")):
        base = getattr(sys.modules.get(module), "Error", None)
        if base is not None and is_a(raised, base):
            code = getattr(raised, attribute, None)  # None if a wrapper raised it again, with the message only.
            return code & 0xFF in _SQLITE_STORAGE if type(code) is int else text_of(raised) in _SQLITE_STORAGE.values()
    return False


def stops(raised: BaseException, outside: BaseException | None = None) -> bool:
    """Whether what a machine raised stops its replica, rather than be a result.

    Args:
        raised: the exception.
        outside: the exception that was `handled` when the machine was called; it is not the machine's.
    """
    pending: list[BaseException | None] = [raised]
    seen: set[int] = set()
    while pending and len(seen) < _CHAIN:
        each = pending.pop()
        if each is None or each is outside or id(each) in seen:
            continue
        seen.add(id(each))
        if not is_a(each, Exception) or is_a(each, RecursionError) or is_exhausted(each):
            return True
        pending += [_CAUSE.__get__(each), _CONTEXT.__get__(each)]
        if is_a(each, BaseExceptionGroup):
            pending += BaseExceptionGroup.exceptions.__get__(each)
    return False


def describe(error: E, raised: BaseException) -> E:
    """Give `error` the fields and the place of the exception that it stands for, and log a bug once per place."""
    error.fields = _ATTRIBUTES(raised).get(FIELDS)
    found = _bug(raised)
    if found is not None:
        code, line = found.tb_frame.f_code, found.tb_lineno
        error.place = f"{Path(code.co_filename).name}:{line} in {code.co_name}".encode(errors="replace").decode()[:MOST]
        key = code.co_filename, line, type_name(raised)
        if key not in _logged:
            if len(_logged) >= _MOST_LOGGED:
                _logged.clear()
            _logged.add(key)
            log_raised(_logger, raised, "the state machine raised %s at %s (logged once)", error.kind, error.place)
    return error


def _bug(raised: BaseException, as_in_050: bool = False) -> TracebackType | None:
    """The machine's innermost frame, unless the machine raised the exception on purpose, with a `raise` statement.

    The machine is the package in which the call began, and all application code that it called, in whatever package.
    """
    package = roots = own = None
    last = step = _TRACEBACK(raised)
    while step is not None:
        module = step.tb_frame.f_globals
        name = package_of(module)
        if name != "raftplug" and name not in sys.stdlib_module_names:
            package = package or name
            if as_in_050:
                roots = roots or roots_of([module])
            if name == package or (is_own_in_050(module, roots or ()) if as_in_050 else is_application(module)):
                own = step
        last, step = step, step.tb_next
    if own is None or is_a(raised, AssertionError):
        return own
    is_deliberate = last.tb_frame.f_code.co_code[last.tb_lasti : last.tb_lasti + 1] == _RAISE
    is_validator = str(last.tb_frame.f_globals.get("__name__")).startswith(_VALIDATORS)
    return None if is_deliberate and (last is own or is_validator) else own


def is_bug(raised: BaseException, as_in_050: bool = False) -> bool:
    """Whether an exception gets a place.  Replicas with equal code agree on that, however it is installed.

    Release 0.5.0 also takes a `raise` statement in a published library for a bug of its caller.
    """
    return _bug(raised, as_in_050) is not None


def result_of(error: TransitionFailed | QueryFailed) -> list[Any]:
    """The part of a failure that is equal on all replicas."""
    return [error.kind, error.message if error.fields is None else [error.message, error.fields]]


def reply_of(error: TransitionFailed | QueryFailed) -> list[Any]:
    """The whole failure, as plain data."""
    return result_of(error) if error.place is None else [*result_of(error), error.place]


def error_of(kind: type[E], reply: list[Any]) -> E:
    """The inverse of `reply_of`."""
    message, fields = reply[1] if type(reply[1]) is list and len(reply[1]) == 2 else (reply[1], None)
    error = kind(str(reply[0]), str(message))
    error.fields = fields
    if len(reply) > 2 and type(reply[2]) is str:
        error.place = reply[2][:MOST]
    return error
