"""Reads the stack of another thread, without disturbing that thread."""

from __future__ import annotations

import gc
import sys
import traceback
from types import FrameType
from typing import Final

from raftplug.inspection.libraries import is_application

_MAX_AT_EACH_END: Final = 5


def places_in_thread(thread: int | None) -> list[str]:
    """Return "file:line in function" for the application's frames in a thread, innermost first.

    If the thread runs none of the application's code, return its other frames.  Return nothing if the thread has ended,
    or if Python runs without the GIL: reading the frames of a running thread can then crash the process.
    """
    if thread is None or not getattr(sys, "_is_gil_enabled", lambda: True)():
        return []
    innermost = _current_frames().get(thread)
    if innermost is None:
        return []
    frames = [frame for frame, _ in traceback.walk_stack(innermost)]
    own = [frame for frame in frames if is_application(frame.f_globals)]
    places = list(dict.fromkeys(map(_place_of, own or frames)))  # A recursive call appears once.
    if len(places) > 2 * _MAX_AT_EACH_END:
        places[_MAX_AT_EACH_END:-_MAX_AT_EACH_END] = ["…"]
    return places


def _current_frames() -> dict[int, FrameType]:
    """Call `sys._current_frames`.  A garbage collection during that call can deadlock or crash Python 3.11."""
    must_pause = sys.version_info < (3, 12) and gc.isenabled()
    if must_pause:
        gc.disable()
    try:
        return sys._current_frames()
    finally:
        if must_pause:
            gc.enable()


def _place_of(frame: FrameType) -> str:
    code, offset = frame.f_code, frame.f_lasti
    # A thread often gives up the GIL at a loop's backward jump, which may have no line.  Use the last line before it.
    lines = [line for start, _, line in code.co_lines() if line and start <= offset]
    file = code.co_filename.encode(errors="replace").decode()
    return f"{file}:{lines[-1] if lines else code.co_firstlineno} in {code.co_name}"
