"""Generates a keyed class, its rows and two later releases, and records everything that their conversion shows."""

import sys
from random import Random
from types import ModuleType

from raftplug.machine.adapters import MigrationFailed
from support.carts import Driven

_FORMS = {
    "@dataclass\nclass Part:": "",
    "@dataclass(slots=True)\nclass Part:": "",
    "@dataclass(frozen=True)\nclass Part:": "",
    "class Part(NamedTuple):": "",
    "class Part(BaseModel):": "",
    "class Part(BaseModel, extra='allow'):": "_note: int = 3",
}
_SOURCE = """
from dataclasses import dataclass, field
from typing import NamedTuple
from pydantic import BaseModel
from raftplug import Replicated, logged, replicated

{form}
    a: int = 0
    {fields}

@dataclass
class Meter:
    units: int = 0

class Box(Replicated):
    version = {version}

    def __init__(self):
        self.usage: dict[str, {usage}] = {{}}
        self.parts: list[Part] = []
        self.same = self.number = 0
        {initial}

    @replicated
    def fill(self, number):
        self.number = number
        self.usage = {{str(n): {unit} for n in range(number % 3)}}
        self.parts = [Part(a=n{required}) for n in range(number % 4)]
        if number % 5 == 0:
            self.same = self.parts
        if number % 7 == 0:
            logged.call_later(50, self._ring, number)
        if number % 11 == 0:
            del self.same

    @replicated
    def touch(self):
        self.number += 100
        {touch}

    def _ring(self, {parameter}=0):
        self.number += 1

    def show(self):
        return repr(sorted(vars(self).items()))
"""
_FIELDS = ["", "", "", "", "c: int = 5", "c: str = 'x'", "c: tuple = ()"]
_INITIAL = ["", "", "self.added = []", "self.added = self.parts", "logged.call_later(60, self._ring)"]
_STEPS = [
    "pass",
    "self.added = [logged.uuid4().hex, logged.time()]",
    "self.parts = [Part(a=part.a + 1, b=1) for part in self.parts]",
    "self.parts = [Part(a=part.a) for part in self.parts[:1]] + self.parts[1:]",
    "assert self.number % 17, 'bad row'",
    "self.same = object() if self.number % 19 == 0 else 1",
    "self.touch_count = self.number",
    "logged.call_later(70, self._ring, 1) if self.number % 2 else None",
    "self.usage.update(odd='text') if self.number % 23 == 0 else None",
]


def _release(chance, name, form, version, earlier):
    """Return a release's class, and the choices that the next release starts from."""
    choices = {"usage": "int", "b": "b: int = 0", "c": "", "initial": "", "parameter": "by", "steps": []} | earlier
    if earlier:
        choices["c"] = chance.choice([choices["c"]] * 9 + [""]) or chance.choice(_FIELDS)
        choices["b"] = chance.choice([choices["b"]] * 12 + [""])
        choices["initial"] = chance.choice([choices["initial"]] * 5 + [""]) or chance.choice(_INITIAL)
        choices["parameter"] = chance.choice([choices["parameter"]] * 9 + ["other"])
        if version > len(choices["steps"]) + 1:
            step = chance.sample(_STEPS, 2)
            if choices["usage"] == "int" and chance.random() < 0.6:
                choices["usage"] = "Meter"
                step.insert(0, "self.usage = {name: Meter(units) for name, units in self.usage.items()}")
            choices["steps"] = [*choices["steps"], "; ".join(step)]
    source = _SOURCE.format(
        form=form,
        fields="\n    ".join([choices["b"], choices["c"], _FORMS[form]]),
        version=version,
        usage=choices["usage"],
        unit="n" if choices["usage"] == "int" else "Meter(n)",
        required=", b=2" if choices["b"] else "",
        touch="self.added.append(1)" if "added" in choices["initial"] else "",
        initial=choices["initial"],
        parameter=choices["parameter"],
    )
    if choices["steps"]:
        source += "\n    def migrate(self, old_version):\n"
    for old, step in enumerate(choices["steps"], 1):
        source += f"        if old_version == {old}: {step}\n"
    module = sys.modules[name] = ModuleType(name)
    exec(compile(source, "release.py", "exec"), vars(module))  # noqa: S102
    return module.Box, choices


def transcript(seed, directory):
    """Return every result, error, checksum and row of a generated history of deployments."""
    chance, name, seen = Random(seed), "generated_release", []
    form = chance.choice([*_FORMS])
    kind, choices = _release(chance, name, form, 1, {})
    box = Driven(kind, directory, cache_objects=chance.choice([1, 5]))
    # The trial sees only the first 50 keys.  They are harmless, so that later objects can fail on their own.
    numbers = [1 + 17 * 19 * 23 * n for n in range(50)] + [chance.randrange(1_000) for _ in range(25)] + [17, 19, 23]
    keys = [f"{position:03}" for position in range(len(numbers))]

    def use(count):
        for key in chance.sample(keys[40:], count):
            method = chance.choice([("read", key, "show"), ("call", key, "touch")])
            seen.append((key, box.outcome(*method), box.machine.take_changes()))

    try:
        for key, number in zip(keys, numbers, strict=True):
            box.call(key, "fill", number)
        for _ in range(2):
            version = kind.version + chance.choice([0, 1, 1, 1])
            kind, choices = _release(chance, name, form, version, choices)
            seen.append(box.outcome("restart", kind))
            if seen[-1] is not None:
                return seen  # The edit is refused.
            use(8)
            try:
                box.upgrade()
            except MigrationFailed as error:
                return [*seen, str(error)]
            use(15)
            box.sleep(chance.choice([0, 0.3, 100]))
        box.sleep(100)
        use(30)
        box.snapshot()
        return [*seen, box.machine.digest(), box.machine.store.run("SELECT * FROM objects ORDER BY key")]
    finally:
        box.machine.close()
        del sys.modules[name]
