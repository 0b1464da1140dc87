"""The edits of a `Program` that keep its meaning.  Each changes a copy in place, and returns what it has done."""

from __future__ import annotations

from collections.abc import Callable
from copy import deepcopy
from dataclasses import replace
from random import Random
from typing import Final, NamedTuple

from raftplug.testing.simulation.deployments.programs import INSERTED, RECORD_FORMS, Access, Form, Program, Value

_RECORDS: Final = ("Price", "Line")
_STORED_CLASSES: Final = (*_RECORDS, "Pocket")
_Edit = Callable[[Program, Random], str]


class Refactoring(NamedTuple):
    """An edited program.

    Attributes:
        text: what was edited, for the trace.
        must_be_accepted: whether the manual allows the edit.  Nodes may refuse any other one.
    """

    program: Program
    text: str
    must_be_accepted: bool


def refactor(program: Program, chance: Random) -> Refactoring:
    """Choose the next edit of a program.  A rename by the manual's recipe is completed before any other edit."""
    allowed, others = (_ALLOWED, _OTHERS) if program.migrating_role() is None else (_ALLOWED_ENDS, _OTHER_ENDS)
    edit = chance.choice(allowed + others)
    edited = deepcopy(program)
    text = edit(edited, chance)
    return Refactoring(edited, text, must_be_accepted=edit in allowed)


def _another_name(program: Program, role: str, chance: Random) -> str:
    """There are few names, so that a value sometimes returns to one under which an outdated copy may be stored."""
    value = program.values()[role]
    names = [role, f"{role}_a", f"{role}_b"]
    if program.owner(role).form is Form.REPLICATED:  # No field of a named tuple may begin with an underscore.
        names.append(f"_{role}")
    return chance.choice([name for name in names if name not in (value.name, value.accessor)])


def _choose_value(program: Program, chance: Random) -> tuple[str, Value]:
    return chance.choice([*program.values().items()])


def _rename(program: Program, chance: Random) -> str:
    role, value = _choose_value(program, chance)
    old_name = value.name
    value.name = _another_name(program, role, chance)
    return f"rename {program.owner(role).name}.{old_name} to {value.name}"


def _hide(program: Program, chance: Random) -> str:
    """Rename a value, and give its old name to a property or a method."""
    role, value = _choose_value(program, chance)
    old_name = value.name
    value.name = _another_name(program, role, chance)
    return _add_accessor(program, role, old_name, chance)


def _add_accessor(program: Program, role: str, name: str, chance: Random) -> str:
    value = program.values()[role]
    value.access = chance.choice((Access.PROPERTY, Access.METHOD))
    value.accessor = name
    return f"hide {program.owner(role).name}.{name} behind a {value.access.name.lower()}"


def _begin_recipe(program: Program, chance: Random) -> str:
    """Add the new name beside the old one, and raise the version, so that `migrate` moves the value."""
    role, value = _choose_value(program, chance)
    value.former = replace(value)
    value.name = _another_name(program, role, chance)
    value.is_required = False
    program.version += 1
    return f"migrate {program.owner(role).name}.{value.former.name} to {value.name}"


def _drop_former_name(program: Program) -> tuple[str, str]:
    """End the recipe with a further version.  Return the role, and the name that is dropped."""
    role = program.migrating_role()
    assert role is not None
    value = program.values()[role]
    assert value.former is not None
    name = value.former.name
    value.former = None
    program.version += 1
    return role, name


def _end_recipe(program: Program, chance: Random) -> str:
    role, name = _drop_former_name(program)
    return f"drop {program.owner(role).name}.{name}"


def _end_recipe_with_accessor(program: Program, chance: Random) -> str:
    role, name = _drop_former_name(program)
    return f"drop and {_add_accessor(program, role, name, chance)}"


def _insert_parameter(program: Program, chance: Random) -> str:
    method, names = chance.choice([*program.parameters.items()])
    names.insert(chance.randint(0, len(names)), f"{INSERTED}_{len(names)}")
    return f"insert a parameter: {method}({', '.join(names)})"


def _reorder_parameters(program: Program, chance: Random) -> str:
    method, names = chance.choice([*program.parameters.items()])
    names.append(names.pop(chance.randrange(len(names) - 1)))
    return f"reorder the parameters: {method}({', '.join(names)})"


def _reorder_values(program: Program, chance: Random) -> str:
    declaration = chance.choice([*program.classes.values()])
    declaration.values = dict(reversed(declaration.values.items()))
    return f"reorder the values of {declaration.name}"


def _change_form(program: Program, chance: Random) -> str:
    record = program.classes[chance.choice(_RECORDS)]
    old_form = record.form
    record.form = chance.choice([form for form in RECORD_FORMS if form is not old_form])
    return f"change {record.name} from {old_form.name} to {record.form.name}"


def _move_to_module(program: Program, chance: Random) -> str:
    program.moved = chance.choice([count for count in range(len(program.classes)) if count != program.moved])
    return f"move classes, so that a second module has {program.moved}"


def _move_to_base(program: Program, chance: Random) -> str:
    declaration = chance.choice([*program.classes.values()])
    declaration.has_base = not declaration.has_base
    return f"move the members of {declaration.name} {'into' if declaration.has_base else 'out of'} a base"


def _rename_class(program: Program, chance: Random, *, keeps_stored_name: bool = False) -> str:
    declaration = program.classes[chance.choice(_STORED_CLASSES)]
    declaration.name += "Renamed"
    declaration.is_aliased |= keeps_stored_name
    return f"rename a class to {declaration.name}, {'with' if declaration.is_aliased else 'without'} an alias"


def _rename_class_with_alias(program: Program, chance: Random) -> str:
    return _rename_class(program, chance, keeps_stored_name=True)


# An edit that is listed twice is chosen twice as often.
_ALLOWED: Final[tuple[_Edit, ...]] = (
    _begin_recipe,
    _begin_recipe,
    _begin_recipe,
    _insert_parameter,
    _reorder_parameters,
    _move_to_module,
    _move_to_base,
    _rename_class_with_alias,
)
_OTHERS: Final[tuple[_Edit, ...]] = (_rename, _hide, _hide, _change_form, _change_form, _reorder_values, _rename_class)
_ALLOWED_ENDS: Final[tuple[_Edit, ...]] = (_end_recipe, _end_recipe)
_OTHER_ENDS: Final[tuple[_Edit, ...]] = (_end_recipe_with_accessor,)
