"""raftplug does not format a stored object graph where Python would not, but keeps the error texts of ordinary values.

`graph` builds objects that all list each other, so that their `repr` would never end.  Each object also has a `Fuse`,
which fails the test at the first attempt instead.
"""

import reprlib
from collections import OrderedDict, defaultdict, deque
from dataclasses import dataclass, field
from decimal import Decimal
from functools import partial
from typing import Any, NamedTuple

import attrs
import pydantic
import pytest

import raftplug
from raftplug.classes.tracking.reprs import has_huge_repr
from raftplug.errors import InvalidTransition


@dataclass(frozen=True)
class Fuse:
    def __repr__(self):
        formatted.append(self)
        pytest.fail("the graph was formatted")


formatted = []  # `short` swallows the failure.


@pytest.fixture(autouse=True)
def nothing_is_formatted():
    formatted.clear()
    yield
    assert not formatted


@dataclass
class Data:
    id: Any
    links: Any = None

    def make(self):
        return []


@attrs.define
class Attrs:
    id: Any
    links: Any = None


class Model(pydantic.BaseModel, extra="allow"):
    id: Any
    links: Any = None


class Link(NamedTuple):
    to: Any


@dataclass
class Brief(Data):
    @reprlib.recursive_repr()
    def __repr__(self):
        return "Brief"


@dataclass
class Verbose(Data):
    def __repr__(self):
        return f"Verbose({self.links!r})"


class BriefModel(Model):
    def __repr_args__(self):
        return []


class BriefLink(Link):
    def __repr__(self):
        return "BriefLink"


@dataclass
class HiddenData:
    id: Any = field(repr=False)
    links: Any = field(default=None, repr=False)


@attrs.define
class HiddenAttrs:
    id: Any = attrs.field(repr=False)
    links: Any = attrs.field(default=None, repr=lambda links: "links")


class HiddenModel(pydantic.BaseModel):
    id: Any = pydantic.Field(repr=False)
    links: Any = pydantic.Field(None, repr=False)


def graph(kind, collect=list):
    nodes = [kind(id=(number, Fuse())) for number in range(20)]
    for node in nodes:
        node.links = collect(nodes)
    return nodes[0]


def linked(kind, length):
    head = None
    for number in range(length):
        head = kind(id=number, links=head)
    return head


def cycle(kind):
    node = kind(id=1)
    node.links = [node, kind(id=2, links=node)]
    return node


def itself(kind):
    node = kind(id=1)
    node.links = node
    return node


class Holder(raftplug.Replicated):
    types = raftplug.Types(
        *(Fuse, Data, Attrs, Model, Link, Brief, Verbose, BriefModel, BriefLink, HiddenData, HiddenAttrs, HiddenModel)
    )

    def __init__(self, make):
        self.value = make()
        self.sequences = {"list": [0, Data(0)], "deque": deque([0, Data(0)])}

    @raftplug.replicated
    def remove(self, name):
        try:
            self.sequences[name].remove(self.value)
        except ValueError as error:
            self.error = str(error)
        return self.error

    @raftplug.replicated
    def store_factory(self, is_partial):
        self.table = defaultdict(partial(list, [self.value]) if is_partial else self.value.make)


HUGE = {
    "dataclasses": lambda: graph(Data),
    "attrs": lambda: graph(Attrs),
    "models": lambda: graph(Model),
    "extra field": lambda: Model(id=1, more=graph(Data)),
    "dicts": lambda: graph(Data, lambda nodes: dict(enumerate(nodes))),
    "ordered dicts": lambda: graph(Data, lambda nodes: OrderedDict(enumerate(nodes))),
    "deques": lambda: graph(Data, deque),
    "named tuples": lambda: graph(Data, lambda nodes: tuple(map(Link, nodes))),
    "linked dataclasses": lambda: linked(Data, 600),
}
ORDINARY = {
    "int": lambda: 7,
    "Decimal": lambda: Decimal("1.5"),
    "dataclass": lambda: Data(1, {"a": [1, (2, None)]}),
    "long list": lambda: list(range(30_000)),
    "cycle of dataclasses": lambda: cycle(Data),
    "cycle of attrs": lambda: cycle(Attrs),
    "cycle of models": lambda: cycle(Model),
    "hand-written repr": lambda: graph(Brief),
    "hand-written repr of a model": lambda: graph(BriefModel),
    "hand-written repr of a tuple": lambda: BriefLink(graph(Data)),
    "hidden dataclass fields": lambda: graph(HiddenData),
    "hidden attrs fields": lambda: graph(HiddenAttrs),
    "hidden model fields": lambda: graph(HiddenModel),
}
MAY_OVERFLOW = {
    "linked with a hand-written repr": lambda: linked(Verbose, 1_100),
    "model in itself": lambda: itself(Model),  # Its `repr` overflows with pydantic 2.7, but not with newer releases.
}


@pytest.mark.parametrize("name", ["list", "deque"])
@pytest.mark.parametrize("value", HUGE)
def test_failing_remove_raises_value_error_without_formatting_a_huge_value(name, value):
    assert Holder(HUGE[value]).remove(name) == f"{name}.index(x): x not in {name}"


@pytest.mark.parametrize("name", ["list", "deque"])
@pytest.mark.parametrize("value", MAY_OVERFLOW)
def test_failing_remove_has_the_text_of_index_unless_that_overflows_the_stack(name, value):
    holder = Holder(MAY_OVERFLOW[value])
    with pytest.raises((RecursionError, ValueError)) as raised:
        holder.sequences[name].index(holder.value)
    # Python 3.11.2 replaces the overflow with an empty ValueError, whose text a method may have stored.
    expected = f"{name}.index(x): x not in {name}" if raised.type is RecursionError else str(raised.value)
    assert expected == "" or "not in" in expected
    assert holder.remove(name) == expected


@pytest.mark.parametrize("name", ["list", "deque"])
@pytest.mark.parametrize("value", ORDINARY)
def test_failing_remove_of_an_ordinary_value_has_the_text_of_index(name, value):
    """A method may have stored that text, and a replay must store the same."""
    holder = Holder(ORDINARY[value])
    with pytest.raises(ValueError, match="not in") as raised:
        holder.sequences[name].index(holder.value)
    assert holder.remove(name) == str(raised.value)


def test_remove_passes_on_a_value_error_from_eq_and_compares_each_item_once():
    compared = []

    class Picky:
        def __eq__(self, other):
            compared.append(other)
            if other != 0:
                raise ValueError("incomparable")
            return False

    class Remover(Holder):
        @raftplug.replicated
        @raftplug.unchecked
        def remove_picky(self):
            self.sequences["list"].remove(Picky())

    with pytest.raises(ValueError, match=r"^incomparable$"):
        Remover(int).remove_picky()
    assert compared == [0, Data(0)]


def test_limits_of_has_huge_repr_are_exact():
    assert not has_huge_repr(linked(Data, 301))
    assert has_huge_repr(linked(Data, 302))
    assert not has_huge_repr([[]] * 19_999)
    assert has_huge_repr([[]] * 20_000)
    assert has_huge_repr({frozenset((number,) for number in range(20_000)): None})


def test_has_huge_repr_follows_a_model_into_itself_again_as_pydantic_does():
    node = Model(id=1)
    node.links = Model(id=2, links=node)
    assert has_huge_repr(node)


@pytest.mark.parametrize(("is_partial", "shown"), [(False, "<method>"), (True, "<partial>")])
def test_defaultdict_whose_factory_holds_a_graph_is_rejected_without_formatting_it(is_partial, shown):
    with pytest.raises(InvalidTransition, match=f"a defaultdict of {shown} cannot be stored"):
        Holder(HUGE["dataclasses"]).store_factory(is_partial)
