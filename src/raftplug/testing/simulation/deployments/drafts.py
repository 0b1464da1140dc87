"""Writes the source of a `Replicated` class, and edits it as people do.  No edit is one that the manual forbids."""

from __future__ import annotations

from random import Random
from typing import Final, NamedTuple


class _Lines(NamedTuple):
    """The lines that a member adds to each place of the template."""

    init: str = ""
    item: str = ""
    price: str = ""
    use: str = ""
    read: str = ""
    method: str = ""


_ATTRIBUTE: Final = "self.{name},"
_KINDS: Final = {
    "count": _Lines(init="self.{name} = {value}", use="self.{name} += 1", read=_ATTRIBUTE),
    "label": _Lines(init="self.{name} = 'text {value}'", read=_ATTRIBUTE),
    "numbers": _Lines(init="self.{name} = [{value}]", use="self.{name}.append(number)", read=_ATTRIBUTE),
    "record": _Lines(init="self.{name} = Item({value})", use="self.{name}.number += 1", read="self.{name}.number,"),
    "size": _Lines(item="{name}: int = {value}", use="self.items[-1].{name} += 1", read="self.items[0].{name},"),
    "tags": _Lines(
        item="{name}: list = field(default_factory=lambda: [{value}])",
        use="self.items[-1].{name}.append(number)",
        read="self.items[0].{name},",
    ),
    "unit": _Lines(price="{name}: str = 'unit {value}'", read="self.items[0].price.{name},"),
    "timer": _Lines(init="logged.call_later({delay}, self._{name})"),
    "notice": _Lines(init="{holder}logged.call_later({delay}, self._notice, '{name}')"),
    "holder": _Lines(),  # An attribute with the id of the notice that has its number.
    "method": _Lines(method="@replicated\n    def {name}(self): self.items.append(Item({value}))"),
}
_HOLDERS: Final = {
    **dict.fromkeys(("count", "label", "numbers", "record", "holder"), ("method", "self")),
    **dict.fromkeys(("size", "tags"), ("item", "self.items[0]")),
    "unit": ("price", "self.items[0].price"),
}
"""By each kind of member that is stored: the place for the body of its class, and the path to an object of that."""
MEMBERS: Final = tuple(f"{kind}_{number}" for kind in _KINDS for number in (1, 2))
_TEMPLATE: Final = """\
from dataclasses import dataclass, field

from raftplug import Replicated, logged, replicated


@dataclass(frozen=True)
class Price:
    cents: int
    {price}


@dataclass
class Item:
    number: int
    price: Price = Price(1)
    {item}


class {title}(Replicated):
    version = {version}

    def __init__(self):
        self._begin()
        self.items = [Item(0)]
        self.rung = []
        self.noticed = []
        self.migrated = []
        {init}

    @replicated
    def use(self, number):
        self.items = [*self.items[:3], Item(number, Price(number))]
        if number % 2:
            pass
            {use}

    def _notice(self, name):
        self.noticed = sorted([*self.noticed, name])

    def shown(self):
        return [
            len(self.items),
            {read}
        ]

    {method}
"""


class Draft(NamedTuple):
    """One edition of the class.

    Attributes:
        behavior: a constant for the methods that the caller of `source` adds.
        members: the value of each attribute, field, timer and method that it has of `MEMBERS`.
        bells: the timers whose methods it has.  A dropped timer keeps its method.
        steps: a line of `migrate` for each version after the first; empty if that needs none.
        is_failing: whether the last step raises.
    """

    behavior: int = 0
    members: dict[str, int] = {}  # noqa: RUF012
    bells: tuple[str, ...] = ("timer_1",)
    steps: tuple[str, ...] = ()
    is_failing: bool = False

    @property
    def version(self) -> int:
        return len(self.steps) + 1

    def delays(self) -> dict[str, float]:
        """Return the seconds after which each timer of `__init__` is due."""
        return {name: _delay(value) for name, value in self.members.items() if name.startswith("timer")}

    def source(self, title: str, methods: str) -> str:
        """Return a module with the class `title`.  `methods` ends its body, and must define `_begin` for `__init__`."""
        places: dict[str, list[str]] = {place: [] for place in _Lines._fields}
        # Notices come first, in the order of their values, so that edits insert and reorder them.
        for name, value in sorted(self.members.items(), key=lambda each: each[1] if "notice" in each[0] else 100):
            holder = name.replace("notice", "holder")
            holder = f"self.{holder} = " if holder in self.members else ""
            for place, line in _KINDS[name.partition("_")[0]]._asdict().items():
                places[place] += [line.format(name=name, value=value, delay=_delay(value), holder=holder)] * bool(line)
        for name in self.bells:
            places["method"].append(f"def _{name}(self): self.rung = sorted([*self.rung, {name!r}])")
        self._keep_absent_readable(places)
        if any(self.steps) or self.is_failing:
            places["method"].append("def migrate(self, old):")
            places["method"] += [f"    if old == {old}: {step}" for old, step in enumerate(self.steps, 1) if step]
        if self.is_failing:
            places["method"].append(f"    if old == {len(self.steps)}: raise ValueError('the migration has a bug')")
        depths = {"init": 2, "use": 3, "read": 3}
        joined = {place: ("\n" + "    " * depths.get(place, 1)).join(lines) for place, lines in places.items()}
        return _TEMPLATE.format(title=title, version=self.version, **joined) + methods

    def _keep_absent_readable(self, places: dict[str, list[str]]) -> None:
        """Give each absent attribute and field a constant that a method reads.

        Its stored values then stay within reach.  Otherwise a drop and an addition, in any two editions, would be
        refused as a rename; the scenario "refactorings" tries those.
        """
        reads = []
        for name in MEMBERS:
            holder = _HOLDERS.get(name.partition("_")[0])
            if holder is not None and name not in self.members:
                place, path = holder
                places[place].append(f"{name} = None")
                reads.append(f"{path}.{name}")
        places["method"].append(f"def _absent(self): return [{', '.join(reads)}]")

    def edited(self, chance: Random) -> Draft:
        """Return the next edition.  It adds members or drops some, since both at once would look like a renaming."""
        members, adds = dict(self.members), chance.random() < 0.7 or not self.members
        for name in chance.sample(MEMBERS if adds else [*members], chance.randint(1, 4 if adds else len(members))):
            if adds:
                members[name] = chance.randrange(100)
            else:
                del members[name]
        draft = self._replace(members=members, behavior=chance.choice((self.behavior, chance.randrange(3))))
        draft = draft._replace(bells=tuple(sorted({*self.bells, *draft.delays()})))
        if chance.random() < 0.7:
            return draft
        assigned = [f"self.{name} = -1" for name in members if name.startswith("count")]
        step = chance.choice(["", "self.migrated.append(old)", *assigned])
        return draft._replace(steps=(*self.steps, step), is_failing=chance.random() < 0.25)

    def corrected(self, chance: Random) -> Draft:
        """Return an edition with the same members and version, but other values, and a `migrate` that works."""
        members = {name: chance.choice((value, chance.randrange(100))) for name, value in self.members.items()}
        return self._replace(members=members, is_failing=False)


def _delay(value: int) -> float:
    return value % 3 + 0.5
