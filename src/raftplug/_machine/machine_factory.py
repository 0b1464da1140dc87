"""Factories of state machines that ask for `node_id`, `group`, `directory` or `options`.

A factory asks by having one of these parameters without a default.  Any other factory is called without arguments, as
in earlier releases, so its defaults and a method `close` of its machine keep their own meaning.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from difflib import get_close_matches
from importlib import import_module
from operator import attrgetter
from pathlib import Path
from typing import Any, Final

from raftplug._machine.adapters import HOOK
from raftplug._machine.state_machine import abilities
from raftplug._util.faults import located
from raftplug._util.foreign import is_interrupt
from raftplug._util.reserved_stdout import keeping_reserved_stdout
from raftplug._util.signatures import signature_of
from raftplug.errors import InvalidArgument, RaftplugError, UnknownMachine

PATH_FORM: Final = "write MODULE:CLASS, such as bank:Bank for the class Bank in bank.py"
_OFFERED: Final = ("node_id", "group", "directory", "options")


def is_import_path(name: object) -> bool:
    """Whether a machine is named as `module:Class`.  No name that a plugin provides has a colon."""
    return isinstance(name, str) and ":" in name


def imported(path: str) -> Callable[..., Any]:
    """Import the class or factory `module:Class`, from Python's path or else the working directory.

    Raises:
        UnknownMachine: there is no such module or class.
        InvalidArgument: the path is malformed, or the module has raised.
    """
    module, _, name = path.partition(":")
    if not all(part.isidentifier() for part in f"{module}.{name}".split(".")):
        raise InvalidArgument(f"invalid state machine {path!r}: {PATH_FORM}")
    if os.getcwd() not in sys.path:
        sys.path.append(os.getcwd())
    try:
        with keeping_reserved_stdout():
            found = import_module(module)
    except BaseException as error:
        if is_interrupt(error):
            raise
        if isinstance(error, ModuleNotFoundError) and f"{module}.".startswith(f"{error.name}."):
            remedy = _shadowing(module) or _module_remedy(module)
            raise UnknownMachine(f"there is no module {module!r} in {os.getcwd()} or on PYTHONPATH: {remedy}") from None
        raise InvalidArgument(f"cannot import state machine {path!r}: {located(error)}") from error
    try:
        factory: Callable[..., Any] = attrgetter(name)(found)
    except AttributeError:
        remedy = _shadowing(module) or _class_remedy(found, name)
        raise UnknownMachine(f"{found!r} has no class {name!r}: {remedy}") from None
    if module in sys.stdlib_module_names and (shadowing := _shadowing(module)):  # Such as queue:Queue.
        raise UnknownMachine(f"state machine {path!r} is in the standard library: {shadowing}")
    if not callable(factory):
        raise InvalidArgument(f"state machine {path!r} is no class or factory: {PATH_FORM}")
    return factory


def _source_in(directory: Path, module: str) -> Path | None:
    """The file that `module` has below a directory, if any."""
    stem = directory.joinpath(*module.split("."))
    return next(filter(os.path.isfile, (stem / "__init__.py", stem.with_suffix(".py"))), None)


def _shadowing(module: str) -> str | None:
    """Say so if the working directory has this module, but Python has imported another of its top-level name."""
    top = module.partition(".")[0]
    source = _source_in(Path.cwd(), module)
    loaded = sys.modules.get(top)
    if source is None or loaded is None:
        return None
    places = getattr(loaded, "__path__", None) or [getattr(loaded, "__file__", None)]
    if any(place and source.resolve().is_relative_to(Path(place).resolve()) for place in places):
        return None
    other = f"the standard library's {top!r}" if top in sys.stdlib_module_names else repr(loaded)
    return f"{source} is shadowed by {other}; rename your {top!r}"


def _module_remedy(module: str) -> str:
    """What to do about a module that was not found."""
    if module.endswith(".py"):
        return f"{PATH_FORM}; omit the .py"
    for parent in Path.cwd().parents:
        if _source_in(parent, module):
            return f"it is in {parent}; run the command there, or add that directory to PYTHONPATH"
    return f"{PATH_FORM}; run the command in the directory that has {module.replace('.', os.sep)}.py"


def _class_remedy(module: object, name: str) -> str:
    """What to do about a class that a module lacks."""
    names = {each.lower(): each for each, value in vars(module).items() if callable(value)}
    near = get_close_matches(name.lower(), names, 1)
    return f"did you mean {names[near[0]]!r}?" if near else PATH_FORM


def asked(factory: Any) -> tuple[str, ...]:
    """The arguments that a factory asks for; none if it is a state machine itself."""
    if not callable(factory):
        return ()
    if not isinstance(factory, type) and any(hasattr(factory, each) for each in ("apply_transition", "apply_at", HOOK)):
        return ()
    try:
        parameters = signature_of(factory).parameters.values()
    except (TypeError, ValueError):  # Some compiled classes have no signature.
        return ()
    named = [p for p in parameters if p.name in _OFFERED and p.kind in (p.POSITIONAL_OR_KEYWORD, p.KEYWORD_ONLY)]
    return tuple(p.name for p in named) if any(p.default is p.empty for p in named) else ()


def for_node(factory: Callable[..., Any] | str) -> Any:
    """A value for `groups=` of a node: a plugin's name or a factory that asks as it is, else a new machine."""
    return factory if isinstance(factory, str) or asked(factory) else factory()


def require_options(factory: Any, what: str) -> None:
    """Raise InvalidArgument unless the factory of `what` takes options."""
    if "options" not in asked(factory):
        raise InvalidArgument(f"{what} takes no options: give its factory a parameter 'options' without a default")


def make(factory: Callable[..., Any], what: str, maker: str, **offered: Any) -> Any:
    """Call a factory with the offered arguments that it asks for.  `what` and `maker` name both in errors.

    Raises:
        InvalidArgument: it failed, or returned no state machine.
    """
    try:
        machine = factory(**{name: offered[name] for name in (asked(factory) if offered else ()) if name in offered})
        abilities(machine)
    except RaftplugError as error:
        raise InvalidArgument(f"{what} of {maker}: {located(error)}") from error
    except BaseException as error:
        if is_interrupt(error):
            raise
        text = f"{maker} cannot make {what}: {located(error)}"
        if isinstance(error, TypeError) and (missing := _never_offered(factory)):
            text += (
                f"; raftplug has no value for {', '.join(missing)}: write a default, or name a function that "
                "returns the machine in place of the class"
            )
        raise InvalidArgument(text) from error
    return machine


def _never_offered(factory: Callable[..., Any]) -> list[str]:
    """The required parameters of a factory for which no node has an argument."""
    try:
        parameters = signature_of(factory).parameters.values()
    except (TypeError, ValueError):  # Some compiled classes have no signature.
        return []
    required = [p for p in parameters if p.default is p.empty and p.kind not in (p.VAR_POSITIONAL, p.VAR_KEYWORD)]
    return [p.name for p in required if p.name not in _OFFERED]


def close(machine: Any) -> None:
    """Close the machine of a factory that asked.  In a `@replicated` class, `close` is an operation for clients."""
    kind = type(machine)
    applies = getattr(kind, "apply_transition", None) or getattr(kind, "apply_at", None)
    is_replicated = hasattr(kind, HOOK) and (applies is None or applies.__module__.startswith("raftplug.classes."))
    if not is_replicated and callable(getattr(machine, "close", None)):
        machine.close()
