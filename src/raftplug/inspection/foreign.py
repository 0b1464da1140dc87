"""Safely formats foreign objects and exceptions: those that come from state machines, plugins and callers.

Getting such an object's `str`, `repr` or class name may raise.  The result may also be something other than a str, be
many megabytes long, or contain lone surrogates.  The functions here tolerate all of that.  They return a plain str
(not a subclass) of bounded length that can be encoded as UTF-8.
"""

from __future__ import annotations

import _signal  # type: ignore[import-not-found]  # `signal.getsignal` is slow.
import logging
import sys
import threading
import traceback
from collections.abc import Callable, Iterator
from contextlib import suppress
from opcode import opmap
from types import FunctionType
from typing import Any, Final

from raftplug.errors import RaftplugError
from raftplug.inspection.reprs import has_excessive_repr, has_excessive_str

MOST: Final = 1_000
"""The maximum number of characters of an exception's message that are stored, sent and logged."""
SECRET: Final = "~secret"
"""A dict key in plain data that marks its value as secret, so that messages do not show it."""
_TOO_LINKED: Final = "its text cannot be made: it would show too many linked objects"
_NAME_CHARACTERS: Final = 100
_SHORT_CHARACTERS: Final = 60
_NOTES: Final = 10
_MAX_CHAINED: Final = 1_000
_TRACE_CHARACTERS: Final = 20_000
_traceback_of: Final = BaseException.__dict__["__traceback__"].__get__  # A subclass can override it.
_cause_of: Final = BaseException.__dict__["__cause__"].__get__
_context_of: Final = BaseException.__dict__["__context__"].__get__
_name_of: Final = type.__dict__["__name__"].__get__  # A metaclass can override it.


def is_a(error: BaseException, kind: type) -> bool:
    """Like `isinstance`, but never reads the exception's `__class__` attribute, which could raise."""
    return issubclass(type(error), kind)


def is_interrupt(error: BaseException) -> bool:
    """Return whether a caught exception is Ctrl-C or comes from a signal handler.

    Always False outside the main thread, since only that thread receives signals.
    """
    is_main = threading.current_thread() is threading.main_thread()
    return is_main and (is_a(error, KeyboardInterrupt) or _is_of_handler(error))


def _is_of_handler(error: BaseException) -> bool:
    """Return whether an exception's traceback passes through a signal handler.

    A frame belongs to a handler if its code is still installed as one, or if one of its arguments is the calling frame:
    Python passes each handler the frame that it has interrupted.
    """
    installed = [getattr(each, "__code__", None) for each in map(_signal.getsignal, range(1, _signal.NSIG))]
    for frame, _ in [*traceback.walk_tb(_traceback_of(error))][1:]:
        given = [frame.f_locals.get(name) for name in frame.f_code.co_varnames[: frame.f_code.co_argcount + 1]]
        given += given[-1] if given and type(given[-1]) is tuple else ()  # It takes `*args`.
        if frame.f_code in installed or any(each is not None and each is frame.f_back for each in given):
            return True
    return False


def _pass_signal(error: BaseException) -> None:
    """Re-raise `error` if it is an interrupt, except a KeyboardInterrupt from a `raise` statement in foreign code."""
    *_, (last, _) = traceback.walk_tb(_traceback_of(error))
    if is_interrupt(error) and (last.f_code.co_code[last.f_lasti] != opmap["RAISE_VARARGS"] or _is_of_handler(error)):
        raise error


def _never(error: BaseException) -> bool:
    return False


def _holds(predicate: Callable[[Any], bool], value: object) -> bool:
    """Return `predicate(value)`, or False if the foreign value makes it raise."""
    try:
        return predicate(value)
    except BaseException as raised:
        _pass_signal(raised)
        return False


def type_name(value: object) -> str:
    """Return the name of the class of `value`, safely and with a bounded length."""
    return short_name(type(value))


def short_name(kind: type) -> str:
    """Return the name of a class, safely and with a bounded length."""
    return _bounded(_name_of(kind), _NAME_CHARACTERS)


def text_of(error: BaseException, most: int = MOST, *, passes: Callable[[BaseException], bool] = _never) -> str:
    """Return `str(error)` with a bounded length, or a placeholder if `__str__` raises.

    Args:
        error: the exception.
        most: the maximum number of characters; a longer message is truncated.
        passes: called with the exception that `__str__` has raised.  If it returns True, that exception propagates.
            By default, only interrupts do.
    """
    try:
        return _bounded(str(error), most)
    except BaseException as raised:
        if passes(raised):
            raise
        _pass_signal(raised)
        return f"its text cannot be made: __str__ raised {type_name(raised)}"


def message_of(error: BaseException, most: int = MOST, *, passes: Callable[[BaseException], bool] = _never) -> str:
    """Like `text_of`, but return a placeholder if the exception holds an object graph that is too large to format.

    A class stores this text with failed timers and idempotency records.  No checksum or size depends on it.
    """
    if _holds(has_excessive_str, error):
        return _TOO_LINKED
    if not _holds(_has_linked_objects, error):
        return text_of(error, most, passes=passes)
    # The exception has its own `__str__`.  Only running that shows whether it formats the objects, or just their ids.
    with suppress(_TooManyCalls), _CallLimit():
        return text_of(error, most, passes=lambda raised: type(raised) is _TooManyCalls or passes(raised))
    return _TOO_LINKED


def _has_linked_objects(error: BaseException) -> bool:
    """Return whether an exception has a `__str__` of its own, and holds objects that are too linked to format."""
    return type(type(error).__str__) is FunctionType and has_excessive_repr([error.args, vars(error)])


class _TooManyCalls(BaseException):
    """Not an Exception, so that the foreign code does not catch it."""


class _CallLimit:
    """A context manager that raises `_TooManyCalls` in this thread once it has made too many function calls."""

    _calls_left = 100_000

    def __enter__(self) -> None:
        self._debugger = sys.gettrace()
        sys.settrace(self._count)

    def _count(self, *_: object) -> None:
        self._calls_left -= 1
        if self._calls_left < 0:
            raise _TooManyCalls  # This also ends the tracing.

    def __exit__(self, *_: object) -> None:
        sys.settrace(self._debugger)


def described(error: BaseException, *, keep_lists: bool = False) -> str:
    """Describe an exception in one line: its class name, message and notes.  raftplug's errors omit the class name.

    With `keep_lists`, a message that has indented lines keeps its line breaks.
    """
    is_ours = is_a(error, RaftplugError)
    text = message_of(error, _TRACE_CHARACTERS if is_ours else MOST).strip()
    if not (keep_lists and "\n  " in text):
        text = " ".join(text.split())
    if not (is_ours and text):
        text = f"{type_name(error)}: {text}" if text else type_name(error)
    return " ".join([text, *notes_of(error)])


def notes_of(error: BaseException) -> list[str]:
    """Return the notes that were added to an exception, each as one line in parentheses."""
    try:
        notes = list(getattr(error, "__notes__", ()))[:_NOTES]
        return [f"({' '.join(_bounded(note, MOST).split())})" for note in notes]
    except BaseException:
        return []


def short(value: object, most: int = _SHORT_CHARACTERS) -> str:
    """Return `repr(value)` as one line, truncated to `most` characters, and before any value marked as `SECRET`."""
    try:
        text = " ".join(_bounded(repr(value), 10 * most).split())
    except BaseException as raised:
        _pass_signal(raised)
        text = f"<{type_name(value)}>"
    before, key, _ = text.partition(f"'{SECRET}': ")
    text = f"{before}{key}…" if key else text
    return text if len(text) <= most else text[: most - 1] + "…"


def short_or_type(value: object) -> str:
    """Like `short`, but name only the class of an object graph that is too large to format.

    Use `short` for a text that a state machine can catch and store, which must be the same in every release.
    """
    return f"<{type_name(value)}>" if _holds(has_excessive_repr, value) else short(value)


def can_trace(error: BaseException) -> bool:
    """Return whether `traceback` can format an exception and those chained to it in a reasonable time."""
    return not any(_holds(has_excessive_str, each) or _holds(_has_linked_objects, each) for each in chain_of(error))


def chain_of(raised: BaseException, outside: BaseException | None = None) -> Iterator[BaseException]:
    """Yield an exception and, recursively, its causes, contexts and exception group members.  Skip `outside`."""
    pending: list[BaseException | None] = [raised]
    seen: set[int] = set()
    while pending and len(seen) < _MAX_CHAINED:
        error = pending.pop()
        if error is None or error is outside or id(error) in seen:
            continue
        seen.add(id(error))
        yield error
        pending += [_cause_of(error), _context_of(error)]
        if is_a(error, BaseExceptionGroup):
            pending += BaseExceptionGroup.exceptions.__get__(error)


def trace_of(error: BaseException, most: int = _TRACE_CHARACTERS) -> str:
    """Format an exception's traceback as `logging` would, keeping only the last `most` characters."""
    try:
        if can_trace(error):
            lines = traceback.format_exception(error)
        else:
            frames = traceback.format_tb(_traceback_of(error))
            lines = ["Traceback (most recent call last):\n", *frames, described(error)]
        return _bounded("".join(lines).rstrip()[-most:], most)
    except BaseException:
        return described(error)


def log_raised(logger: logging.Logger, error: BaseException, text: str, *arguments: object) -> None:
    """Log an exception from foreign code at level ERROR, with `exc_info` and a safely formatted traceback."""
    if logger.isEnabledFor(logging.ERROR):
        where = logger.findCaller(stacklevel=2)[:3]
        # Some handlers, such as those of error trackers, format the exception themselves.
        info = (type(error), error, _traceback_of(error)) if can_trace(error) else None
        record = logger.makeRecord(logger.name, logging.ERROR, *where[:2], text, arguments, info, where[2])
        record.exc_text = trace_of(error)  # Formatters use this instead of formatting the traceback again.
        logger.handle(record)


def _bounded(text: Any, most: int) -> str:
    """Return the first `most` characters of `text` as a plain str (not a subclass) that can be encoded as UTF-8."""
    exact = str.__str__(text)  # A subclass could override slicing or `encode`.
    return exact[:most].encode("utf-8", "replace").decode()
