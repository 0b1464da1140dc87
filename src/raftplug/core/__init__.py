"""The Raft algorithm and the hot path, in two interchangeable *cores*: compiled (`_core.pyx`) and pure Python.

raft.py           the Raft rules: elections, log replication, reads, membership changes
configuration.py  a group's members and quorums (`configuration_format.py` decodes and validates them)
log.py            log, follower progress, messages; compiled: entry.pxi, log.pxi, progress.pxi, message.pxi, ready.pxi
sessions.py       client sessions: which transitions have been executed, and with what results
trimmed.py        limits the memory of a named session; session_removal.py is the log entry that removes such sessions
requester.py      sends proposals and reads to another process, with retries
bulk.py           submits many requests in batches
pipeline.py       the proposal queue, and the inner loops that append, execute and answer transitions
notices.py        delays commit index notifications, in case the next append makes them unnecessary
durations.py      latency histograms
meter.py          measures request latencies and counts request errors
error_texts.py    builds the errors that both cores raise
stop_signal.py    lets any thread interrupt a watch
_cy.py            a stand-in for the `cython` module
future.py         the future of a proposal or read (`future_type.pyi` adds its result type)
plain.pxi         the compiled version of `raftplug.codec`
c_helpers.pxi     C helpers for all compiled files; see also c_constants.pxi and crc32.pxi
manifest.py       the names that a core provides, from this package and from others
                  (it generates attributes.pyi and core_type.pyi)

This module chooses a core once, on first use: the compiled core if it is installed and matches its source, otherwise
the Python core.  RAFTPLUG_CORE=cython or RAFTPLUG_CORE=python forces the choice.  Both cores send the same bytes, so a
cluster may mix them.

The attributes of this module are the chosen core's classes, its `name`, and `why` it was chosen.  `load` returns either
core by name.  Import the classes from here, not from the files above: a process that runs the compiled core never loads
those files.
"""

from __future__ import annotations

import os
import sys
import warnings
from functools import cache
from importlib import import_module
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import TYPE_CHECKING, Any

from raftplug.core.manifest import COMPILED_ONLY, PYTHON_MODULES, source_hash
from raftplug.errors import InvalidArgument

if TYPE_CHECKING:  # One set of types for both cores.
    from raftplug.core.attributes import *  # noqa: F403

    name: str
    why: str

_IS_SLOW = "raftplug runs in pure Python, several times slower"  # The command line filters the warning by this text.


class _PythonCore(SimpleNamespace):
    """The pure-Python core.  Classes from the replica, node and client packages are imported on first use.

    Those packages import the core themselves, and a client process must not load node modules.
    """

    def __init__(self) -> None:
        super().__init__(name="python", **dict.fromkeys(COMPILED_ONLY))
        for attribute, module in PYTHON_MODULES.items():
            if not module.startswith(("raftplug.replica.", "raftplug.node.", "raftplug.client.")):
                getattr(self, attribute)

    def __getattr__(self, attribute: str) -> Any:
        if attribute not in PYTHON_MODULES:
            raise AttributeError(f"a core has no attribute {attribute!r}")
        value = vars(self)[attribute] = getattr(import_module(PYTHON_MODULES[attribute]), attribute)
        return value


class _Unusable(Exception):
    """The compiled core is missing, or was built from a different source than this package has."""


def _why_missing(error: ImportError) -> str:
    """Explain a failed import of an extension, with the reason that setup.py has recorded, if any."""
    try:
        reason = Path(__file__).with_name("not_compiled.txt").read_text(encoding="utf-8")
    except OSError:
        return f"the compiled core is not installed ({error}) in {Path(__file__).parents[1]}"
    return (
        f"the compiled core is not installed; its build said: {reason}; `raftplug doctor` shows how to build it again"
    )


def _extension(name: str) -> ModuleType:
    """Import the compiled extension `name`.  Raise `_Unusable` if it is missing, or does not match its source."""
    try:
        module = import_module(f"raftplug.{name}")
    except ImportError as error:
        raise _Unusable(_why_missing(error)) from None
    here = Path(__file__).parent.parent
    # Only a source tree has the .pyx; an installed package cannot be stale.
    if (here / "_core.pyx").exists() and source_hash(here, name) != module.SOURCE_HASH:
        raise _Unusable("the compiled core is older than its source: install raftplug again")
    return module


def _compiled() -> SimpleNamespace:
    module = _extension("_core")
    return SimpleNamespace(name="cython", **{each: getattr(module, each) for each in (*PYTHON_MODULES, *COMPILED_ONLY)})


@cache
def compiled_classes() -> ModuleType | None:
    """Return the extension module with the compiled parts of `raftplug.classes`, or None to use the Python code.

    The result is None if the Python core is selected, or if the extension is missing or does not match its source.

    If no core has been chosen yet, this does not choose one.  It runs when a class is imported, which must not cause
    the warning about the slow Python core.  A program must also still be able to set RAFTPLUG_CORE afterwards.
    """
    if (globals().get("name") or _wanted()) == "python":
        return None
    try:
        return _extension("_classes")
    except _Unusable:
        return None


def use_compiled(namespace: dict[str, Any]) -> None:
    """Replace the classes in a module's `namespace` with their compiled versions, if those are available.

    Each module that `_classes.pyx` compiles calls this at its end.
    """
    if (compiled := compiled_classes()) is not None:
        own = [
            key for key, each in namespace.items() if type(each) is type and each.__module__ == namespace["__name__"]
        ]
        namespace.update({key: getattr(compiled, key) for key in own})


@cache
def load(name: str) -> SimpleNamespace:
    """Return the core "cython" or "python", as a namespace with its `name` and the same classes as this module.

    Raises:
        InvalidArgument: the name is unknown, or the compiled core is missing or older than its source.
    """
    if name == "python":
        return _PythonCore()
    if name != "cython":
        raise InvalidArgument(f"invalid core {name!r}: use 'cython' or 'python'")
    try:
        return _compiled()
    except _Unusable as reason:
        raise InvalidArgument(f"core 'cython' cannot be used: {reason}") from None


def _wanted() -> str:
    return os.environ.get("RAFTPLUG_CORE", "").strip().lower() or "auto"


def _choose() -> tuple[str, str]:
    """Return the name of the core to use, and the reason for that choice."""
    wanted = _wanted()
    if wanted not in ("auto", "cython", "python"):
        raise InvalidArgument(f"invalid RAFTPLUG_CORE={wanted}: use auto, cython or python")
    if wanted != "auto":
        return wanted, f"RAFTPLUG_CORE={wanted} asks for it"
    if sys.platform == "win32":
        return "python", "Windows has no compiled core"
    try:
        _compiled()
    except _Unusable as reason:
        warnings.warn(f"{_IS_SLOW}: {reason}", RuntimeWarning, stacklevel=2)
        return "python", str(reason)
    return "cython", "the compiled core is installed"


def fallback_notice() -> str | None:
    """Return a line that explains a fallback to the slow Python core.

    The result is None if that core is not in use, or if RAFTPLUG_CORE asked for it.
    """
    if __getattr__("name") != "python" or _wanted() == "python":
        return None
    return f"{_IS_SLOW}: {__getattr__('why')}"


def __getattr__(attribute: str) -> Any:
    """Choose the core on first use rather than on import, since the compiled core itself imports this package."""
    if attribute not in (*PYTHON_MODULES, *COMPILED_ONLY, "name", "why"):
        raise AttributeError(f"module 'raftplug.core' has no attribute {attribute!r}")
    chosen = globals()
    if "name" not in chosen:
        name, why = _choose()
        chosen.update(vars(load(name)), why=why)
    if attribute not in chosen:
        chosen[attribute] = getattr(load(chosen["name"]), attribute)
    return chosen[attribute]
