"""Computes the code fingerprint, which identifies the code and the Python that produce a state machine's results.

During a deployment, members must know whether they run the same code: only then may one of them answer callers before
the others have confirmed its outcomes.  The fingerprint is a hash of all code that the state machine's class reaches
(`code_walk.py`), the Python version, and the state machine's `code_version`.

Releases 0.4.0 and 0.5.0 hashed code by different rules, and their fingerprints appear in logs and in the reports of
members that run them.  So each fingerprint is computed by all three sets of rules; otherwise upgrading raftplug would
look like a code change.
"""

from __future__ import annotations

import logging
import sys
import threading
from contextlib import suppress
from types import MethodType
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary

from raftplug.inspection.sources import source_of
from raftplug.machine.adapters import HOOK, subject_of
from raftplug.machine.code_walk import PROXIED as PROXIED
from raftplug.machine.code_walk import CodeWalk, members_of, module_of
from raftplug.machine.identity import Code as Code
from raftplug.machine.identity import Identity, hashed
from raftplug.old_data.libraries import contents_in_050, release_in_040
from raftplug.runtime import forks

STABLE: Final = b"stable\0\0"
"""The code id of every state machine that declares `stable_transitions` and has no `code_version`."""

_PYTHON: Final = "{} {}.{}".format(sys.implementation.name.replace("cpython", "Python"), *sys.version_info)
_LABEL_BYTES: Final = 120
_VERSION_BYTES: Final = 40

_logger = logging.getLogger("raftplug")
_known: WeakKeyDictionary[Any, _Fingerprint] = WeakKeyDictionary()
_lock = threading.RLock()


def _replace_lock() -> None:
    """Create a new lock in a forked child, since the old one may be held by a thread that does not exist there."""
    global _lock
    _lock = threading.RLock()


forks.on_fork(_replace_lock)


class _Fingerprint(NamedTuple):
    """A code id by the current rules and by those of releases 0.4.0 and 0.5.0, and a name to show to the operator."""

    id: bytes
    id_in_040: bytes
    id_in_050: bytes | None  # None if it equals `id` and the code imports only its own packages.
    name: str

    def joined(self, value: Any, value_in_040: Any, value_in_050: Any = None) -> _Fingerprint:
        """Return a fingerprint that also covers `value`.  The other arguments replace it in earlier releases' ids."""
        id_in_050 = None
        if self.id_in_050 is not None or value_in_050 is not None:
            id_in_050 = hashed(self.id_in_050 or self.id, value_in_050 or value)
        return _Fingerprint(hashed(self.id, value), hashed(self.id_in_040, value_in_040), id_in_050, self.name)


def code_of(machine: object) -> Code:
    """Return the id and label of a state machine's code.  To compare with stored code names, use `identity_of`."""
    return identity_of(machine).code


def is_edit_of(code: Code, other: Code) -> bool:
    """Return whether two codes are known to differ in their source, and not merely in their Python or their host.

    The ids in the stored names are compared, since they omit the host's properties.  Another Python may parse the same
    source differently, so ids from different Pythons tell nothing.
    """
    is_same_python = code.label.rpartition(", ")[2] == other.label.rpartition(", ")[2]
    return is_same_python and code.plain()[0] != other.plain()[0]


def identity_of(machine: object) -> Identity:
    """Identify the code of a state machine, or of the object that an adapter wraps.  Never imports code or raises.

    Call this before the state machine loads a state.  Source files are read only on the first call for a class, but
    `code_version` is read on every call.
    """
    subject = subject_of(machine)
    fingerprint = _fingerprint_of(type(subject))
    is_stable = fingerprint.id == STABLE
    # The attributes below are optional, and reading them may run the application's code, which may raise anything.
    with suppress(Exception):
        if not is_stable:
            fingerprint = _with_delegate(fingerprint, subject)
    version = ""
    with suppress(Exception):
        version = str.__str__(object.__getattribute__(subject, "code_version"))
    parts, used_parts = _code_parts_of(subject)
    if version or parts:
        # Omit a version that is the value of one of the `code_parts`: `Identity` adds each part only once it is used.
        own_version = None if version in parts.values() else version
        fingerprint = fingerprint.joined(own_version, version)
    code = Code(fingerprint.id, _label(fingerprint, version))
    return Identity(code, fingerprint.id_in_040, parts, used_parts, fingerprint.id_in_050, is_stable)


def _with_delegate(fingerprint: _Fingerprint, subject: Any) -> _Fingerprint:
    """Add the fingerprint of the apply method if it is an instance attribute, which the class's fingerprint misses."""
    if any(hasattr(type(subject), name) for name in ("apply_at", "apply_transition", HOOK)):
        return fingerprint
    apply = getattr(subject, "apply_at", None) or subject.apply_transition
    delegate = _fingerprint_of(type(apply.__self__) if type(apply) is MethodType else apply)
    return fingerprint.joined(delegate.id, delegate.id_in_040, delegate.id_in_050)


def _code_parts_of(subject: Any) -> tuple[dict[str, str], set[str] | None]:
    """Return a copy of a state machine's `code_parts`, and its live `used_parts` set; ({}, None) unless it has both."""
    with suppress(Exception):
        if type(object.__getattribute__(subject, "used_parts")) is set:
            return dict.copy(subject.code_parts), subject.used_parts
    return {}, None


def _label(fingerprint: _Fingerprint, version: str) -> str:
    """Return a label such as "bank 1.0 [v2] (3fa9c2d1), Python 3.11".  If it is too long, the name is truncated."""
    end = f" [{_cut(version, _VERSION_BYTES)}]" if version else ""
    short_id = "stable" if fingerprint.id == STABLE else fingerprint.id[:4].hex()
    end += f" ({short_id}), {_PYTHON}"
    return _cut(fingerprint.name, _LABEL_BYTES - len(end.encode())) + end


def _cut(text: str, size: int) -> str:
    """Return `text` as a single line, truncated to at most `size` bytes of UTF-8."""
    return " ".join(text[:size].split()).encode(errors="replace")[:size].decode(errors="ignore")


def _fingerprint_of(root: Any) -> _Fingerprint:
    """Return the fingerprint of a class or a function.  It is cached, since files may change while the process runs."""
    with suppress(KeyError, TypeError):
        return _known[root]
    fingerprint = _compute(root)
    with suppress(TypeError):  # A metaclass can make a class unhashable.
        _known[root] = fingerprint
    return fingerprint


def _compute(root: Any) -> _Fingerprint:
    name = f"{root.__module__}.{root.__qualname__}"
    is_stable = False
    walk = CodeWalk()
    walk_in_040 = CodeWalk(release_in_040)
    walk_in_050 = CodeWalk(contents_in_050)
    forks.notice()
    with _lock:
        try:
            is_stable = isinstance(root, type) and _is_stable(root)
            source = source_of(module_of(root))
            if source and source.distribution:
                name = source.distribution.release
            if not is_stable:
                # If a walk fails, use what it has collected.  Only a failure by the current rules is worth a warning.
                with suppress(Exception):
                    walk_in_040.run(root)
                with suppress(Exception):
                    walk_in_050.run_with_surroundings(root)
                walk.run_with_surroundings(root)
        except Exception as error:
            _logger.warning("the fingerprint of %s is incomplete (%r): change its code_version with edits", name, error)
    if is_stable:
        return _Fingerprint(STABLE, STABLE, None, name)
    id = hashed(_PYTHON, root.__qualname__, walk.parts)
    id_in_040 = hashed(_PYTHON, root.__qualname__, walk_in_040.parts)
    id_in_050 = hashed(_PYTHON, root.__qualname__, walk_in_050.parts)
    needs_id_in_050 = walk.has_others or id_in_050 != id
    return _Fingerprint(id, id_in_040, id_in_050 if needs_id_in_050 else None, name)


def _is_stable(kind: type) -> bool:
    """Return whether a class promises, with `stable_transitions`, that no code change alters a transition's outcome.

    A subclass inherits the promise only if it defines no members, since even a new member may add an operation.
    """
    promiser = next((base for base in kind.__mro__ if "stable_transitions" in vars(base)), object)
    subclasses = (base for base in kind.__mro__ if base not in promiser.__mro__)
    return vars(promiser).get("stable_transitions") is True and not any(map(members_of, subclasses))
