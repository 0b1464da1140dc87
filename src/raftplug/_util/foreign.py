"""Text of foreign objects: those of state machines, plugins and callers.

`__str__` or `__repr__` of such an object, or the name of its class, may raise, return no str, or return one of many
megabytes or with lone surrogates.  The functions here do not raise then; they return an exact str of bounded length
that can be encoded.
"""

from __future__ import annotations

import _signal  # type: ignore[import-not-found]  # `signal.getsignal` is slow.
import logging
import threading
import traceback
from collections.abc import Callable
from opcode import opmap
from typing import Any, Final

from raftplug.errors import RaftplugError

MOST: Final = 1_000
"""Characters of an exception's text that are kept, sent and logged."""
SECRET: Final = "~secret"
"""In plain data, the key of a value that no message shows."""
_NAME_CHARACTERS: Final = 100
_SHORT_CHARACTERS: Final = 60
_NOTES: Final = 10
_TRACE_CHARACTERS: Final = 20_000
_traceback_of: Final = BaseException.__dict__["__traceback__"].__get__  # A subclass can override it.
_name_of: Final = type.__dict__["__name__"].__get__  # A metaclass can override it.


def is_a(error: BaseException, kind: type) -> bool:
    """Whether an exception is of a class: `isinstance` may read its `__class__`, which can raise."""
    return issubclass(type(error), kind)


def is_interrupt(error: BaseException) -> bool:
    """Whether a caught exception is Ctrl-C or comes from a signal handler.  Only the main thread receives those."""
    is_main = threading.current_thread() is threading.main_thread()
    return is_main and (is_a(error, KeyboardInterrupt) or _is_of_handler(error))


def _is_of_handler(error: BaseException) -> bool:
    """A handler is still installed, or else known by its argument: the frame that it has interrupted."""
    installed = [getattr(each, "__code__", None) for each in map(_signal.getsignal, range(1, _signal.NSIG))]
    for frame, _ in [*traceback.walk_tb(_traceback_of(error))][1:]:
        given = [frame.f_locals.get(name) for name in frame.f_code.co_varnames[: frame.f_code.co_argcount + 1]]
        given += given[-1] if given and type(given[-1]) is tuple else ()  # It takes `*args`.
        if frame.f_code in installed or any(each is not None and each is frame.f_back for each in given):
            return True
    return False


def _pass_signal(error: BaseException) -> None:
    """Raise an interrupt again, unless it is a KeyboardInterrupt that a `raise` in foreign code has made."""
    *_, (last, _) = traceback.walk_tb(_traceback_of(error))
    if is_interrupt(error) and (last.f_code.co_code[last.f_lasti] != opmap["RAISE_VARARGS"] or _is_of_handler(error)):
        raise error


def _never(error: BaseException) -> bool:
    return False


def type_name(value: object) -> str:
    """The name of the class of `value`."""
    return short_name(type(value))


def short_name(kind: type) -> str:
    """The name of a class."""
    return _bounded(_name_of(kind), _NAME_CHARACTERS)


def text_of(error: BaseException, most: int = MOST, *, passes: Callable[[BaseException], bool] = _never) -> str:
    """The text of an exception.

    Args:
        error: the exception.
        most: characters; a longer text is cut off.
        passes: called with an exception of `__str__`; if it returns True, that is raised.  By default none is.
    """
    try:
        return _bounded(str(error), most)
    except BaseException as raised:
        if passes(raised):
            raise
        _pass_signal(raised)
        return f"its text cannot be made: __str__ raised {type_name(raised)}"


def described(error: BaseException, *, keep_lists: bool = False) -> str:
    """An exception in one line: its class, its text and its notes; an error of raftplug without its class.

    With `keep_lists`, a text that has indented lines keeps its line breaks.
    """
    is_ours = is_a(error, RaftplugError)
    text = text_of(error, _TRACE_CHARACTERS if is_ours else MOST).strip()
    if not (keep_lists and "\n  " in text):
        text = " ".join(text.split())
    if not (is_ours and text):
        text = f"{type_name(error)}: {text}" if text else type_name(error)
    return " ".join([text, *notes_of(error)])


def notes_of(error: BaseException) -> list[str]:
    """The notes that were added to an exception, each in one line and in parentheses."""
    try:
        notes = list(getattr(error, "__notes__", ()))[:_NOTES]
        return [f"({' '.join(_bounded(note, MOST).split())})" for note in notes]
    except BaseException:
        return []


def short(value: object, most: int = _SHORT_CHARACTERS) -> str:
    """The `repr` of a value in one line, cut off after `most` characters or before a secret."""
    try:
        text = " ".join(_bounded(repr(value), 10 * most).split())
    except BaseException as raised:
        _pass_signal(raised)
        text = f"<{type_name(value)}>"
    before, key, _ = text.partition(f"'{SECRET}': ")
    text = f"{before}{key}…" if key else text
    return text if len(text) <= most else text[: most - 1] + "…"


def trace_of(error: BaseException, most: int = _TRACE_CHARACTERS) -> str:
    """The traceback of an exception, as `logging` shows it; of a longer one the last `most` characters."""
    try:
        return _bounded("".join(traceback.format_exception(error)).rstrip()[-most:], most)
    except BaseException:
        return described(error)


def log_raised(logger: logging.Logger, error: BaseException, text: str, *arguments: object) -> None:
    """Log an exception of foreign code, at level ERROR, with `exc_info` and a traceback that is safe to show."""
    if logger.isEnabledFor(logging.ERROR):
        where = logger.findCaller(stacklevel=2)[:3]
        info = (type(error), error, _traceback_of(error))
        record = logger.makeRecord(logger.name, logging.ERROR, *where[:2], text, arguments, info, where[2])
        record.exc_text = trace_of(error)  # A formatter uses it instead of its own.
        logger.handle(record)


def _bounded(text: Any, most: int) -> str:
    """An exact str of the beginning of `text`, which can be encoded."""
    exact = str.__str__(text)  # A subclass could override the next methods.
    return exact[:most].encode("utf-8", "replace").decode()
