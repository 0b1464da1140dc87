"""Interrupts a blocking call by a signal at each function entry in turn, as Ctrl-C or a soft time limit may.

::

    for attempt in attempts():
        lock = Lock(client, f"job{attempt.number}")
        with attempt, lock:
            pass
        assert is_free(lock), attempt

Each attempt sends the signal one entry later, until the block ends before that.  A generator that resumes counts as an
entry, and so do functions of other libraries.  The handler's exception must leave the block; the attempt swallows it.
"""

import dis
import gc
import inspect
import itertools
import signal
import sys
import traceback
from pathlib import Path

import raftplug.testing

_NOT_THE_PRODUCT = (__file__, str(Path(raftplug.testing.__file__).parent))  # The virtual clock runs in the caller.
_MOST = 5000


class TimeLimit(Exception):
    """Like Celery's SoftTimeLimitExceeded, which `except Exception` catches."""


class Timeout(BaseException):
    """Like gevent's Timeout, which `except Exception` does not catch."""


class Alarm(TimeoutError):
    """The kind of error that many SIGALRM handlers raise.  `except OSError` catches it, too."""


KINDS = (TimeLimit, Timeout, KeyboardInterrupt)


class Attempt:
    """A block that gets the signal at entry `number`; `place` names that function, or is None if there was none."""

    def __init__(self, number, kind):
        self.number, self.error, self.place = number, kind(), None
        self._entries = 0

    def __repr__(self):
        return f"{type(self.error).__name__} at entry {self.number}, {self.place}"

    def __enter__(self):
        self._block = sys._getframe(1)
        self._before = signal.signal(signal.SIGUSR1, self._raise), sys.gettrace(), gc.isenabled()
        self._report, sys.unraisablehook = sys.unraisablehook, self._discarded
        # A collection would run finalizers of earlier garbage, such as a socket's warning, which discard the exception.
        # Python 3.11 also collects just before it calls a tracer, and crashes if that exception has freed the tracer.
        gc.disable()
        sys.settrace(self._entered)
        return self

    def __exit__(self, kind, error, _):
        sys.settrace(self._before[1])
        sys.unraisablehook = self._report
        signal.signal(signal.SIGUSR1, self._before[0])
        if self._before[2]:
            gc.enable()
        self._block = None
        if self.place is None:
            return False
        assert error is self.error, f"{self} did not reach the caller, who got {error!r}"
        error.__traceback__ = error.__context__ = None  # They would keep the interrupted call's objects.
        return True

    def _raise(self, *_):
        raise self.error

    def _entered(self, frame, *_):
        if self.place is None and self._counts(frame):
            self._entries += 1
            if self._entries == self.number:
                self.place = f"{frame.f_code.co_qualname} ({Path(frame.f_code.co_filename).name}:{frame.f_lineno})"
                signal.raise_signal(signal.SIGUSR1)

    def _discarded(self, unraisable):
        """Move the signal to the next entry if a closing generator discarded it.

        From Python 3.13 on, `_is_being_closed` cannot detect that case in advance.
        """
        codes = [frame.f_code for frame, _ in traceback.walk_tb(unraisable.exc_traceback)]
        if unraisable.exc_value is not self.error:
            self._report(unraisable)
        elif codes[0].co_flags & inspect.CO_GENERATOR and codes[1].co_name == "_entered":
            self.place, self.error.__traceback__ = None, None
            self._entries -= 1
            sys.settrace(self._entered)

    def _counts(self, frame):
        """Return whether an entry counts.  Those in finalizers and weakref callbacks do not: Python discards errors."""
        if _is_being_closed(frame):
            return False
        while frame is not None and frame is not self._block:
            code = frame.f_code
            if code.co_filename.startswith(_NOT_THE_PRODUCT) or _is_finalizer(code):
                return False
            frame = frame.f_back
        return True


def _is_being_closed(frame):
    """Return whether a discarded generator gets GeneratorExit.  A tracer sees an entry, but no signal is handled."""
    is_thrown = dis.opname[frame.f_code.co_code[frame.f_lasti]] != "RESUME"
    return is_thrown and frame.f_code.co_flags & inspect.CO_GENERATOR and "throw" not in frame.f_back.f_code.co_names


def _is_finalizer(code):
    return code.co_name == "__del__" or (
        code.co_name in ("remove", "_remove", "__call__") and "weakref" in code.co_filename
    )


def attempts(kinds=KINDS):
    """Yield an attempt for each function entry of the block and each kind of exception.  Each kind counts from 1."""
    for kind in kinds:
        for number in itertools.count(1):
            assert number < _MOST, "the block makes ever more calls"
            attempt = Attempt(number, kind)
            yield attempt
            if attempt.place is None:
                assert number > 1, "the block entered no function"
                break


def blocking_methods(kind):
    """Return the names of a class's public methods, except for those that end with `_async`."""
    methods = (name for name in dir(kind) if inspect.isfunction(inspect.getattr_static(kind, name)))
    return {name for name in methods if not name.startswith("_") and not name.endswith("_async")}
