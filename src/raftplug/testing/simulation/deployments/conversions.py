"""Generates the class for the scenario "migrations": a balance whose representation changes with every version.

Each version needs a step in `migrate`.  Its methods handle only that version's state, and never test
`logged.version()`.  Each call, timer and migration step appends a row to the object's *journal*, from which
journals.py learns the order in which they ran.  Of its two indexes, `migrate` keeps one and changes the other.
"""

from __future__ import annotations

from random import Random
from typing import Any, Final, NamedTuple

_TEMPLATE: Final = """\
from raftplug import Replicated, indexed, logged, replicated


@indexed("euros", "rows")
class Book(Replicated):
    version = {version}
    migrate_keeps = ("euros",)

    def __init__(self):
        self.journal: list = []
        self.euros = self.rows = 0
        {declarations}

    @replicated
    def deposit(self, euros, repeat_after):
        if repeat_after:
            logged.call_later(repeat_after, self._add, "timer", euros)
        self._add("deposit", euros)
        return self.statement()

    def _add(self, event, euros):
        self.journal.append([event, euros, {version}])
        self.euros += euros
        self.rows += 1
        {additions}

    def statement(self):
        return [len(self.journal), {version}, {values}]

    def audit(self):
        return [self.journal, self.statement()]
"""
_MIGRATE: Final = """
    def migrate(self, old_version):
        self.journal.append(["migrate", 0, old_version + 1])
        self.rows += 1
"""


class Schema(NamedTuple):
    """How one version of the class stores the balance.

    Attributes:
        name: the name of the attribute that holds the balance.
        former_names: the attribute's earlier names, which stay declared after a rename, as the manual says.
        unit: the stored number that represents one euro.
        is_text: whether the balance is stored as a string.
        totals: the names of attributes that later versions have added.  Each holds the balance in euros.
        steps: a line of `migrate` for each version after the first.
    """

    name: str = "balance"
    former_names: tuple[str, ...] = ()
    unit: int = 1
    is_text: bool = False
    totals: tuple[str, ...] = ()
    steps: tuple[str, ...] = ()

    @property
    def version(self) -> int:
        return len(self.steps) + 1

    @property
    def _type(self) -> str:
        return "str" if self.is_text else "int"

    def values(self, euros: int) -> list[Any]:
        """Return the values that `statement()` must show in this version for a balance of `euros`."""
        balance = euros * self.unit
        return [str(balance) if self.is_text else balance, *(euros for _ in self.totals)]

    def source(self) -> str:
        """Return the source of a module that defines this version of the class `Book`."""
        declarations = [f"self.{self.name}: {self._type} = {self.values(0)[0]!r}"]
        declarations += [f"self.{name} = 0" for name in self.former_names + self.totals]
        additions = [f"self.{self.name} = {self._type}(int(self.{self.name}) + euros * {self.unit})"]
        additions += [f"self.{name} += euros" for name in self.totals]
        text = _TEMPLATE.format(
            version=self.version,
            declarations="\n        ".join(declarations),
            additions="\n        ".join(additions),
            values=", ".join(f"self.{name}" for name in (self.name, *self.totals)),
        )
        if self.steps:
            text += _MIGRATE
        for old_version, step in enumerate(self.steps, 1):
            text += f"        if old_version == {old_version}: {step}\n"
        return text

    def edited(self, chance: Random) -> Schema:
        """Return the next version, with a random change to the way the balance is stored."""
        edit = chance.choice((self._change_unit, self._change_type, self._rename, self._add_total))
        return edit()

    def with_bug(self) -> Schema:
        """Return a copy of this version whose last migration step raises after it has converted the state."""
        return self._replace(steps=(*self.steps[:-1], f"{self.steps[-1]}; raise ValueError('a bug')"))

    def _change_unit(self) -> Schema:
        return self._replace(unit=self.unit * 100)._with_step(self.name, f"{self._type}(int(self.{self.name}) * 100)")

    def _change_type(self) -> Schema:
        changed = self._replace(is_text=not self.is_text)
        return changed._with_step(self.name, f"{changed._type}(self.{self.name})")

    def _rename(self) -> Schema:
        renamed = self._replace(name=f"funds_{self.version + 1}", former_names=(*self.former_names, self.name))
        return renamed._with_step(renamed.name, f"self.{self.name}")

    def _add_total(self) -> Schema:
        name = f"total_{self.version + 1}"
        return self._replace(totals=(*self.totals, name))._with_step(name, f"int(self.{self.name}) // {self.unit}")

    def _with_step(self, attribute: str, value: str) -> Schema:
        return self._replace(steps=(*self.steps, f"self.{attribute} = {value}"))
