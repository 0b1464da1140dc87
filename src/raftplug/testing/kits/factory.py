"""Creates state machines for the contract kit.  Subprocesses find the same factory by its module, file and name."""

from __future__ import annotations

import sys
import tempfile
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from functools import cached_property, reduce
from importlib import import_module
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path
from typing import Any, cast

from raftplug.classes.base import Replicated
from raftplug.classes.keyed.machine import keyed
from raftplug.errors import InvalidArgument
from raftplug.inspection.foreign import short
from raftplug.machine import machine_factory
from raftplug.machine.state_machine import keeps_index
from raftplug.plugins import default


class Factory:
    """Creates state machines, each in a separate scratch directory if its factory takes a directory.

    Args:
        place: where to find the factory.  Either the name of an installed state machine, or a list with the module,
            file and qualified name of a function or class, followed by "keyed" if there is one object per key.
        options: plain data, passed to the factory if `asked` includes `options`.
    """

    def __init__(self, place: list[str] | str, options: Mapping[str, Any] | None = None) -> None:
        self.place = place
        self.options = dict(options or {})
        self._machines = ExitStack()
        self._directories = ExitStack()
        self._count = 0

    @classmethod
    def of(cls, make: Callable[..., Any] | str, options: Mapping[str, Any] | None = None) -> Factory:
        """Return a `Factory` for `make` that other processes can recreate from its `place`.

        Raises:
            InvalidArgument: `make` cannot be found by its module and qualified name.
        """
        if isinstance(make, str):
            return cls(make, options)
        if type(make) is type(keyed(Replicated)):
            return cls([*cls.of(vars(make)["kind"]).place, "keyed"], options)
        module = sys.modules.get(getattr(make, "__module__", None) or "")
        place = [str(getattr(module, "__name__", "")), str(getattr(module, "__file__", "")), _name(make)]
        found: Any = module
        for name in place[2].split("."):
            found = getattr(found, name, None)
        if found is not make:
            raise InvalidArgument(
                f"other processes cannot import {short(make)}: give a class or a function at the top level of a "
                "module, or the name of an installed state machine"
            )
        return cls(place, options)

    @cached_property
    def _make(self) -> Callable[..., Any]:
        if isinstance(self.place, str):
            return default().machine_factory(self.place)
        module, file, name, *is_keyed = self.place
        make: Any = reduce(getattr, name.split("."), _module(module, file))
        return keyed(make) if is_keyed else cast("Callable[..., Any]", make)

    @cached_property
    def asked(self) -> tuple[str, ...]:
        """The names of the arguments that the factory takes, such as `directory` and `options`."""
        return machine_factory.asked(self._make)

    def __call__(self, directory: Path | None = None, node_id: str | None = None) -> Any:
        """Create a state machine, by default with a new directory and a new node id."""
        if self.options:
            machine_factory.require_options(self._make, "the state machine")
        if directory is None and "directory" in self.asked:
            directory = self.scratch()
        self._count += 1
        node_id = node_id or f"n{self._count}"
        offered = {"node_id": node_id, "group": "default", "directory": directory, "options": dict(self.options)}
        given = {name: offered[name] for name in self.asked}
        machine = default().machine(self.place, **given) if isinstance(self.place, str) else self._make(**given)
        if self.asked:
            self._machines.callback(machine_factory.close, machine)
        return machine

    def refusal(self) -> str | None:
        """Return why an installed state machine must not be checked, or None if it may be.

        If it persists its state outside a scratch directory, the checks would write to its real storage.
        """
        if not isinstance(self.place, str) or "directory" in self.asked:
            return None
        try:
            if keeps_index(self._make) or keeps_index(self()):  # Test the class first, to avoid instantiating it.
                return "it has storage outside a scratch directory: give its factory a required parameter 'directory'"
            return None
        finally:
            self.close()

    def scratch(self) -> Path:
        """Return a new temporary directory, which `close` removes."""
        return Path(self._directories.enter_context(tempfile.TemporaryDirectory(prefix="raftplug-")))

    def close_machines(self) -> None:
        """Close the state machines created so far, as a node would."""
        self._machines.close()

    def close(self) -> None:
        """Close the state machines created so far and remove their directories.  The factory remains usable."""
        with self._directories:
            self.close_machines()


def _name(make: Any) -> str:
    return str(getattr(make, "__qualname__", ""))


def _module(name: str, file: str) -> Any:
    """Import the module `name`.  If that does not yield `file`, load the file directly, as pytest does for tests."""
    if getattr(sys.modules.get(name), "__file__", None) == file:
        return sys.modules[name]
    try:
        module = import_module(name)
        if module.__file__ == file:
            return module
    except ImportError:
        pass
    spec = spec_from_file_location(name, file)
    if spec is None or spec.loader is None:
        raise ImportError(f"{name} cannot be loaded from {file}")
    sys.modules[name] = module = module_from_spec(spec)
    spec.loader.exec_module(module)
    return module
