"""Describes an exception in a user's code for that code's author, with the file and line where it was raised.

Paths and line numbers differ between hosts, so these descriptions must never become part of a replicated outcome.
"""

from __future__ import annotations

import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from raftplug.inspection.foreign import described
from raftplug.inspection.libraries import is_application, package_of

# An application's exception can override these attributes with code that raises.  The descriptors bypass that.
_TRACEBACK: Final = BaseException.__dict__["__traceback__"]
_CAUSE: Final = BaseException.__dict__["__cause__"]
_MAX_CAUSES: Final = 10


def located(error: BaseException) -> str:
    """Describe an exception, adding its file and line to the end of the first line.  Lists keep their line breaks."""
    text = described(error, keep_lists=True)
    place = place_of(error)
    if place is None or place in text:
        return text
    first, newline, rest = text.partition("\n")
    colon = ":" if first.endswith(":") else ""
    return f"{first.removesuffix(colon)} (at {place}){colon}{newline}{rest}"


@contextmanager
def noting_place() -> Iterator[None]:
    """Add a note with the file and line in the user's code to any exception that leaves the `with` block."""
    try:
        yield
    except Exception as error:
        place = place_of(error)
        if place is not None and place not in described(error):
            error.add_note(f"at {place}")
        raise


def place_of(error: BaseException) -> str | None:
    """Return the file and line where the user's code raised an exception or its cause, or None if it raised neither.

    If the user's code called another package, either may be at fault, so the innermost line of each is included.
    """
    for _ in range(_MAX_CAUSES):
        if lines := _lines_of_application(error):
            first_package = lines[0][0]
            own = [place for package, place in lines if package == first_package][-1]
            innermost = lines[-1][1]
            return own if own == innermost else f"{own}, raised in {innermost}"
        cause = _CAUSE.__get__(error)
        if cause is None:
            break
        error = cause
    return None


def _lines_of_application(error: BaseException) -> list[tuple[str, str]]:
    """Return (package, "file:line") for each traceback frame in application code, outermost first."""
    lines = []
    for frame, line in traceback.walk_tb(_TRACEBACK.__get__(error)):
        package = package_of(frame.f_globals)
        file = frame.f_code.co_filename.encode(errors="replace").decode()
        if is_application(frame.f_globals) and package != "pluggy" and not file.startswith("<"):
            lines.append((package, f"{file}:{line}"))
    return lines
