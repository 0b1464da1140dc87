"""Generates edited versions of a class's source, and deploys them to a simulated group."""

import linecache
import sys
import textwrap
import types

import pytest

from raftplug import errors
from support.carts import Driven

PRELUDE = """
import dataclasses, enum, typing
from dataclasses import dataclass
from decimal import Decimal
import attrs, pydantic
from raftplug import Replicated, Types, logged, replicated
"""
WALLET = """
class App(Replicated):
    version = {version}
    def __init__(self):
        {init}
    @replicated
    def deposit(self, amount):
        {deposit}
    def read(self):
        return {read}
"""


def wallet(name="balance", more="", version=1, init=None, deposit=None, read=None, above=""):
    """Return the source of a class that keeps a sum in `self.<name>`."""
    source = WALLET.format(
        version=version,
        init=init or f"self.{name} = 0",
        deposit=deposit or f"self.{name} += amount",
        read=read or f"self.{name}",
    )
    return textwrap.dedent(above) + source + textwrap.indent(textwrap.dedent(more), "    ")


def lazy(name, **parts):
    """Return the source of a wallet whose attribute is first assigned by `deposit`, not by `__init__`."""
    deposit = f"self.{name} = getattr(self, '{name}', 0) + amount"
    return wallet(**{"init": "self.owner = None", "deposit": deposit, "read": f"getattr(self, '{name}', 0)", **parts})


def migrate(statement):
    return f"def migrate(self, old_version):\n    {statement}\n"


def class_in(source):
    module = sys.modules["edited_wallet"] = types.ModuleType("edited_wallet")
    name = f"<edited wallet {hash(source)}>"
    linecache.cache[name] = (0, None, (PRELUDE + source).splitlines(keepends=True), name)
    exec(compile(PRELUDE + source, name, "exec"), vars(module))  # noqa: S102
    return module.App


class Group:
    """One machine, single or keyed, whose object "a" has had a deposit of 100."""

    def __init__(self, directory):
        self._directory = directory

    def start(self, source, protocol=5):
        self.driven = Driven(class_in(source), self._directory, logs_schemas=False)
        self.driven.machine.effects_for(True, protocol)
        self.driven.logs_schemas = True
        self.driven.lead()
        self._source = source
        self.driven.call("a", "deposit", 100)

    def deploy(self, source, upgrades=True):
        self.driven.restart(class_in(source))
        self._source = source
        if upgrades:
            self.driven.upgrade()
            self.driven.sleep(1)

    def refuses(self, source, text):
        """Check that `source` is refused with an error matching `text`, and that the earlier code keeps its data."""
        before = self.read()
        pieces = self.driven.snapshot()
        with pytest.raises(errors.RaftplugError, match=text):
            self.driven.restart(class_in(source), pieces)
        self.driven.restart(class_in(self._source), pieces)
        assert self.read() == before

    def read(self):
        return self.driven.read("a", "read")


RECORDS = {
    "dataclass": "@dataclass\nclass Row:",
    "slots": "@dataclass(slots=True)\nclass Row:",
    "frozen": "@dataclass(frozen=True)\nclass Row:",
    "tuple": "class Row(typing.NamedTuple):",
    "attrs": "@attrs.frozen\nclass Row:",
    "model": "class Row(pydantic.BaseModel):",
    "frozen model": "class Row(pydantic.BaseModel, frozen=True):",
}


def rows(form, body="amount: int = 0", made="Row(amount=amount)", read="self.rows[0].amount", **parts):
    """Return the source of a class that keeps each deposit in a record."""
    above = RECORDS.get(form, form) + "\n" + textwrap.indent(body, "    ")
    return wallet(
        **{"above": above, "init": "self.rows = []", "deposit": f"self.rows.append({made})", "read": read, **parts}
    )
