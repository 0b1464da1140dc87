"""Makes state machines in this process and in others, which find the factory by its place."""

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

from raftplug._machine import machine_factory
from raftplug._machine.state_machine import keeps_index
from raftplug._util.foreign import short
from raftplug.classes.base import Replicated
from raftplug.classes.keyed.machine import keyed
from raftplug.errors import InvalidArgument
from raftplug.plugins import default


class Factory:
    """Makes state machines, each in its own scratch directory if it asks for one.

    Args:
        place: module, file and qualified name of a function or class, and "keyed" for one object per key; or the name
            of an installed state machine.
        options: for a factory that asks for them; plain data.
    """

    def __init__(self, place: list[str] | str, options: Mapping[str, Any] | None = None) -> None:
        self.place = place
        self.options = dict(options or {})
        self._machines = ExitStack()
        self._directories = ExitStack()
        self._count = 0

    @classmethod
    def of(cls, make: Callable[..., Any] | str, options: Mapping[str, Any] | None = None) -> Factory:
        """The factory that others find where `make` is.

        Raises:
            InvalidArgument: it is not found.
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
                f"other processes do not find {short(make)}: give a class or a function at the top level of a module, "
                "or the name of an installed state machine"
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
        """The arguments that the factory asks for."""
        return machine_factory.asked(self._make)

    def __call__(self, directory: Path | None = None, node_id: str | None = None) -> Any:
        """Make a state machine; by default in a new directory, and for a new node."""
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
        """Why an installed machine must not be checked: the checks would write to the storage that it is set up for."""
        if not isinstance(self.place, str) or "directory" in self.asked:
            return None
        try:
            if keeps_index(self._make) or keeps_index(self()):  # A class is not even instantiated.
                return "it has storage outside a scratch directory: give its factory a required parameter 'directory'"
            return None
        finally:
            self.close()

    def scratch(self) -> Path:
        """A new directory that lasts until `close`."""
        return Path(self._directories.enter_context(tempfile.TemporaryDirectory(prefix="raftplug-")))

    def close_machines(self) -> None:
        """Close the machines made so far, as their nodes would."""
        self._machines.close()

    def close(self) -> None:
        """Close the machines made so far and remove their directories.  The factory remains usable."""
        with self._directories:
            self.close_machines()


def _name(make: Any) -> str:
    return str(getattr(make, "__qualname__", ""))


def _module(name: str, file: str) -> Any:
    """The module of that name, if it is from that file; else that file, as pytest imports test modules."""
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
