"""Calls every public method and attribute of a core with invalid arguments, and records what each call does.

The compiled core is C, so a wrong argument could crash the process or corrupt its memory.  Instead, every call must
return or raise a Python exception, and should act as on the pure-Python core.  test_odd_calls.py runs this script in a
process of its own for each core, and asserts both.

    python tests/proof/odd_calls.py CORE CLASS [FILE]    # one JSON object: what each call did
    python tests/proof/odd_calls.py CORE --all           # every class, and only counts: for a run under a sanitizer

The called object is the *subject*.  odd_subjects.py makes one in several states, such as an empty and a compacted log,
and has valid arguments for each method.  `Run` replaces one argument at a time by each *odd* value of odd_values.py.
It also passes too few, too many and unknown arguments, and reads, sets and deletes each attribute.  Every call gets a
new subject, which is used once more afterwards, so that damage shows.  One record looks like this:

    "empty: append argument 0 is None": ["TypeError!", "what the log was like afterwards"]

FILE always holds the name of the call that is under way, so that the test can tell which one has crashed.

To run it under sanitizers, with gcc and in a copy of the tree:

    find src/raftplug -name '_*.so' -delete
    CFLAGS="-O1 -g -fno-omit-frame-pointer -fsanitize=address,undefined -fno-wrapv" \\
        LDFLAGS="-fsanitize=address,undefined" python setup.py build_ext --inplace
    export LD_PRELOAD="$(gcc -print-file-name=libasan.so) $(gcc -print-file-name=libubsan.so)" PYTHONMALLOC=malloc
    export ASAN_OPTIONS=detect_leaks=0 UBSAN_OPTIONS=print_stacktrace=1 PYTHONPATH=src
    python tests/proof/odd_calls.py cython --all
    python tests/proof/fuzz.py cython 1 100000
    pytest tests/core

`odd_calls.py` gives invalid values to every method and attribute; `fuzz.py` damages frames, messages and blocks.

Any AddressSanitizer report or `runtime error` line is a bug. Leak detection is off, because the interpreter keeps
memory until exit.
"""

from __future__ import annotations

import copy
import inspect
import json
import mmap
import pickle
import re
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from odd_subjects import CONSTRUCTORS, FOREVER, METHODS, SUBJECTS, USES, meddling
from odd_values import ODD, SELF, Meddler
from raftplug import core as cores

_WATCHED_BYTES = 4096

Arguments = tuple[Any, ...]

# What Python lets one do with any object.  "nothing" records what an untouched subject (`s`) is like.
GENERIC_OPERATIONS: dict[str, Callable[[Any], Any]] = {
    "nothing": lambda s: None,
    "repr": lambda s: type(repr(s)),
    "str": lambda s: type(str(s)),
    "format": lambda s: format(s, "x"),
    "hash": lambda s: type(hash(s)),
    "len": lambda s: len(s),
    "bool": lambda s: type(bool(s)),
    "iter": lambda s: type(iter(s)),
    "index": lambda s: s[0],
    "call": lambda s: s(),
    "await": lambda s: next(s.__await__()),
    "with": lambda s: s.__enter__(),
    "copy": lambda s: type(copy.copy(s)),
    "deepcopy": lambda s: type(copy.deepcopy(s)),
    "pickle": lambda s: type(pickle.loads(pickle.dumps(s))),  # noqa: S301  # What was pickled one line before.
    "pickle 0": lambda s: type(pickle.loads(pickle.dumps(s, 0))),  # noqa: S301
    "reduce": lambda s: type(s.__reduce__()),
    "setstate None": lambda s: s.__setstate__(None),
    "setstate ()": lambda s: s.__setstate__(()),
    "setstate {}": lambda s: s.__setstate__({"a": None}),
    "setstate_cython None": lambda s: s.__setstate_cython__(None),
    "setstate_cython ()": lambda s: s.__setstate_cython__(()),
    "class": lambda s: setattr(s, "__class__", object),
    "dict": lambda s: type(s.__dict__),
    "surplus": lambda s: setattr(s, "surplus", 1),
    "equal": lambda s: s == s,
    "equal to None": lambda s: s == None,  # noqa: E711
    "equal to new": lambda s: type(s == type(s).__new__(type(s))),
    "less": lambda s: s < s,
    "in a set": lambda s: type({s}),
    "subclass": lambda s: type(type("Sub", (type(s),), {})),
}


def public(thing: Any) -> set[str]:
    return {name for name in dir(thing) if not name.startswith("_")}


def attributes(core: Any, name: str) -> list[str]:
    """Return the public attributes of a class that are no methods.  The Python core has only annotations for some."""
    if name == "functions":
        return []
    annotated = inspect.get_annotations(getattr(cores.load("python"), name))
    shown = public(getattr(core, name)) | {key for key in annotated if not key.startswith("_")}
    return sorted(shown - METHODS[name].keys())


def comparable(value: Any) -> str:
    """Return a value as a text that is equal across cores: without addresses, and an object only by its class."""
    if isinstance(value, (type(None), int, float, str, bytes, list, tuple, dict, set)):
        return re.sub(r" at 0x\w+", "", repr(value))
    return type(value).__name__


def result_of(call: Callable[[], Any]) -> str:
    """Make a call.  Return its value as text, or the name of its exception and an exclamation mark."""
    try:
        return comparable(call())
    except Exception as error:
        return f"{type(error).__name__}!"


class Run:
    """Makes the calls of one class of one core, one after the other.

    Args:
        core: a namespace of `raftplug.core.load`.
        name: of the class, or "functions".
        watch: a file that holds the call under way; None if nothing is to be written.

    Attributes:
        outcomes: of each call what it did, and what its subject was like afterwards, as text.
    """

    def __init__(self, core: Any, name: str, watch: str | None = None) -> None:
        self.core = core
        self.name = name
        self.outcomes: dict[str, tuple[str, str]] = {}
        self._watch: mmap.mmap | None = None
        if watch is not None:
            Path(watch).write_bytes(bytes(_WATCHED_BYTES))
            with open(watch, "r+b") as file:
                self._watch = mmap.mmap(file.fileno(), _WATCHED_BYTES)

    def all(self) -> dict[str, tuple[str, str]]:
        """Make every call.

        Raises:
            LookupError: the class has a public method that METHODS does not name.
        """
        for state, make in SUBJECTS[self.name].items():
            self._try_state(state, partial(make, self.core))
        if self.name != "functions":
            kind = getattr(self.core, self.name)
            methods = {key for key in public(kind) if callable(getattr(kind, key))}
            unlisted = methods - METHODS[self.name].keys()
            if unlisted:
                raise LookupError(f"{self.name} has methods that METHODS of odd_subjects.py does not name: {unlisted}")
            self._try_state("new", partial(kind.__new__, kind))  # Without `__init__`, so its fields are still empty.
            self._try_constructor(kind)
        return self.outcomes

    def _try_state(self, state: str, make: Callable[[], Any]) -> None:
        """Try all methods, attributes and generic operations on subjects in the state in which `make` returns them."""
        for method in METHODS[self.name]:
            self._try_method(state, make, method)
        for attribute in attributes(self.core, self.name):
            self._try(f"{state}: get {attribute}", make, partial(_get, attribute))
            self._try(f"{state}: delete {attribute}", make, partial(_delete, attribute))
            for odd, value in ODD.items():
                self._try(f"{state}: set {attribute} to {odd}", make, partial(_set, attribute, value))
        if self.name != "functions":
            for operation, call in GENERIC_OPERATIONS.items():
                self._try(f"{state}: {operation}", make, call)

    def _try_method(self, state: str, make: Callable[[], Any], method: str) -> None:
        """Call a method with its valid arguments, and then with each change of them."""
        valid = partial(METHODS[self.name][method], self.core)

        def attempt(what: str, change: Callable[[Arguments], Arguments], **keywords: Any) -> None:
            def call(subject: Any) -> Any:
                return getattr(subject, method)(*change(valid()), **keywords)

            self._try(f"{state}: {method} {what}", make, call)

        attempt("as meant", lambda arguments: arguments)
        if (self.name, method) in FOREVER and state != "done":
            return
        attempt("too few", lambda arguments: arguments[:-1])
        attempt("too many", lambda arguments: (*arguments, 1, 2, 3, 4))
        attempt("unknown", lambda arguments: arguments, surplus=1)
        if self.name != "functions":  # Through the class: without `self`, and with a number in its place.
            self._try(f"{state}: {method} of no object", make, lambda s: getattr(type(s), method)())
            self._try(f"{state}: {method} of another", make, lambda s: getattr(type(s), method)(5, *valid()))
        for position in range(len(valid())):
            for odd, value in ODD.items():
                attempt(f"argument {position} is {odd}", partial(_replaced, position, value))

    def _try_constructor(self, kind: Any) -> None:
        """Give each change of the arguments to the class, and to `__init__` of a used and a bare object."""
        valid = partial(CONSTRUCTORS[self.name], self.core)
        make_used = partial(next(iter(SUBJECTS[self.name].values())), self.core)
        make_bare = partial(kind.__new__, kind)
        changes: dict[str, Callable[[Arguments], Arguments]] = {
            "as meant": lambda arguments: arguments,
            "without arguments": lambda arguments: (),
            "too many": lambda arguments: (*arguments, *range(20)),
        }
        for position in range(len(valid())):
            for odd, value in ODD.items():
                changes[f"argument {position} is {odd}"] = partial(_replaced, position, value)

        def construct(change: Callable[[Arguments], Arguments], no_subject: None) -> Any:
            return USES[self.name](kind(*change(valid())))

        def initialize(change: Callable[[Arguments], Arguments], subject: Any) -> Any:
            return subject.__init__(*change(valid()))

        for what, change in changes.items():
            self._try(f"constructor: {what}", lambda: None, partial(construct, change))
            self._try(f"again: {what}", make_used, partial(initialize, change))
            self._try(f"new again: {what}", make_bare, partial(initialize, change))

    def _try(self, what: str, make: Callable[[], Any], call: Callable[[Any], Any]) -> None:
        """Make a new subject, call it, and use it afterwards.  Record both results under the name `what`."""
        if self._watch is not None:  # The file is mapped, so this survives a crash without a system call.
            self._watch[:] = what.encode("ascii", "replace")[:_WATCHED_BYTES].ljust(_WATCHED_BYTES, b"\0")
        if what in self.outcomes:
            raise LookupError(f"{what} was tried already")
        try:
            subject = make()
        except Exception as error:
            self.outcomes[what] = (f"{type(error).__name__}!", "")
            return
        SELF[0] = subject
        Meddler.meddle = staticmethod(meddling(self.core, self.name, subject))
        outcome = result_of(lambda: call(subject))
        Meddler.meddle = staticmethod(lambda: None)
        afterwards = "" if subject is None else result_of(lambda: USES[self.name](subject))
        self.outcomes[what] = (outcome, afterwards)
        SELF[0] = None


def _get(attribute: str, subject: Any) -> Any:
    return getattr(subject, attribute)


def _delete(attribute: str, subject: Any) -> None:
    delattr(subject, attribute)


def _set(attribute: str, value: Callable[[], Any], subject: Any) -> None:
    setattr(subject, attribute, value())


def _replaced(position: int, value: Callable[[], Any], arguments: Arguments) -> Arguments:
    return (*arguments[:position], value(), *arguments[position + 1 :])


def main() -> None:
    core = cores.load(sys.argv[1])
    if sys.argv[2] == "--all":
        for name in SUBJECTS:
            print(f"{name}: {len(Run(core, name).all())} calls", flush=True)
        return
    json.dump(Run(core, *sys.argv[2:4]).all(), sys.stdout)


if __name__ == "__main__":
    main()
