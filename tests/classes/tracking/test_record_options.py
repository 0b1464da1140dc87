"""Every option of dataclasses, attrs and pydantic behaves in a state as it does in plain Python."""

import gc
import importlib.util
import itertools
import sys
from textwrap import dedent, indent

import pytest

from raftplug import Types
from raftplug.errors import InvalidArgument, InvalidTransition, RaftplugError
from support.carts import Driven

HEADER = """
import copy, dataclasses, functools, typing
import attr, attrs, pydantic, raftplug
from dataclasses import InitVar, dataclass, field
from typing import ClassVar, Generic, TypeVar

T = TypeVar("T")

def make(n):
    return Thing(n=n)

def number(thing):
    return thing.n

def change(thing, n):
    thing.n = n

def more(thing):
    return None
"""
SHELF = """
def view(thing):
    return [thing.__class__.__name__, number(thing), more(thing)]

class Plain:
    def __init__(self):
        self.first, self.things, self.index, self.members = make(0), [], {}, set()

    def put(self, thing: Thing) -> Thing:
        self.things.append(thing)
        return thing

    def create(self, n):
        self.things.append(make(n))
        return view(self.things[-1])

    def share(self):
        self.things.append(self.things[0])

    def clone(self):
        self.things += [copy.copy(self.things[0]), copy.deepcopy(self.things[0])]

    def file(self, thing: Thing):
        self.index[thing] = self.index.get(thing, 0) + 1
        self.members.add(thing)

    def edit(self, n, fails):
        change(self.first, n)
        change(self.things[0], n)
        if fails:
            raise LookupError("undone")

    def views(self):
        return [view(thing) for thing in (self.first, *self.things, *self.index, *self.members)]

    def relations(self):
        first = self.things[0]
        return [[thing is first, thing == first, isinstance(thing, Thing)] for thing in self.things]

    def count(self, thing: Thing):
        return [self.index.get(thing), thing in self.members]

    def last(self) -> Thing:
        return self.things[-1]

class Shelf(raftplug.Replicated):
    __init__, views, relations, count, last = Plain.__init__, Plain.views, Plain.relations, Plain.count, Plain.last
    put, create, share, clone, file, edit = map(
        raftplug.replicated, (Plain.put, Plain.create, Plain.share, Plain.clone, Plain.file, Plain.edit)
    )
"""


def record(decorator, body="n: int", bases="", before="", after=""):
    """Return the source of a class `Thing`, which may replace the functions of `HEADER`."""
    head = f"@{decorator}\nclass Thing({bases}):" if decorator else f"class Thing({bases}):"
    return "\n".join([dedent(before), head, indent(dedent(body), "    "), dedent(after)])


def switches(*names):
    """Return each combination of these boolean options as the text of arguments."""
    choices = itertools.product((False, True), repeat=len(names))
    return [", ".join(f"{name}={value}" for name, value in zip(names, values, strict=True)) for values in choices]


def shows(expression):
    return f"def more(thing):\n    return {expression}\n"


CACHED = "n: int\n@functools.cached_property\ndef label(self):\n    return 'cached'"
POSITIVE = "def positive(_, __, value):\n    if value < 0:\n        raise ValueError('negative')\n"


def dataclass_cases(decorator):
    for options in switches("frozen", "slots"):
        full = f"{decorator}({options})"
        base = f"@{full}\nclass Base:\n    n: int\n"
        yield full, record(full)
        for option in ("kw_only=True", "eq=False", "order=True", "unsafe_hash=True"):
            yield f"{full} {option}", record(f"{decorator}({options}, {option})")
        yield f"{full} derived", record(full, "m: int = 2", "Base", base, shows("thing.m"))
        child = f"@{full}\nclass Child(Thing):\n    m: int = 2\ndef make(n):\n    return Child(n=n)\n"
        yield f"{full} subclass", record(full, after=child + shows("thing.m"))
        generic = "def make(n):\n    return Thing(n=n)"
        yield f"{full} generic", record(full, "n: T", "Generic[T]", after=generic)
        yield f"{full} ClassVar", record(full, "n: int\nunit: ClassVar[str] = 'kg'", after=shows("thing.unit"))
        late = """
            n: int
            scale: InitVar[int] = 3
            scaled: int = field(init=False, default=0, compare=False)
            def __post_init__(self, scale):
                object.__setattr__(self, "scaled", self.n * scale)
        """
        yield f"{full} InitVar", record(full, late, after=shows("thing.scaled"))
        items = "n: int\nitems: list[int] = field(default_factory=list)"
        appends = "def change(thing, n):\n    thing.items.append(n)\n" + shows("list(thing.items)")
        yield f"{full} list", record(full, items, after=appends)
    for options in switches("frozen"):
        yield f"{decorator}({options}) cached", record(f"{decorator}({options})", CACHED, after=shows("thing.label"))


def standard_cases():
    yield from dataclass_cases("dataclass")
    for options in switches("frozen"):
        yield f"weakref_slot {options}", record(f"dataclass({options}, slots=True, weakref_slot=True)")
        own = "n: int\ndef __init__(self, n):\n    object.__setattr__(self, 'n', n)"
        yield f"init=False {options}", record(f"dataclass({options}, slots=True, init=False)", own)
        subscripted = "def make(n):\n    return Thing[int](n)"
        yield f"subscripted {options}", record(f"dataclass({options})", "n: T", "Generic[T]", after=subscripted)


def attrs_cases():
    decorators = ["attrs.mutable()", *(f"attrs.define({each})" for each in switches("frozen", "slots"))]
    for full in (*decorators, *(f"attr.s(auto_attribs=True, {each})" for each in switches("frozen", "slots"))):
        yield full, record(full)
    for name, slots in itertools.product(("define", "frozen"), switches("slots")):
        full = f"attrs.{name}({slots})"
        for option in ("kw_only=True", "eq=False", "order=True", "weakref_slot=False", "unsafe_hash=True"):
            yield f"{full} {option}", record(f"attrs.{name}({slots}, {option})")
        yield f"{full} cache_hash", record(f"attrs.{name}({slots}, unsafe_hash=True, cache_hash=True)")
        private = "def number(thing):\n    return thing._n\ndef change(thing, n):\n    thing._n = n"
        yield f"{full} private", record(full, "_n: int", after=private)
        aliased = "def make(n):\n    return Thing(count=n)"
        yield f"{full} alias", record(full, "n: int = attrs.field(alias='count')", after=aliased)
        yield f"{full} converter", record(full, "n: int = attrs.field(converter=lambda n: n + 100)")
        yield f"{full} validator", record(full, "n: int = attrs.field(validator=positive)", before=POSITIVE)
        yield f"{full} cached", record(full, CACHED, after=shows("thing.label"))
        base = f"@{full}\nclass Base:\n    n: int\n"
        yield f"{full} derived", record(full, "m: int = 2", "Base", base, shows("thing.m"))
        child = f"@{full}\nclass Child(Thing):\n    m: int = 2\ndef make(n):\n    return Child(n=n)\n"
        yield f"{full} subclass", record(full, after=child + shows("thing.m"))
        yield f"{full} generic", record(full, "n: T", "Generic[T]")
        twice = "n: int\nm: int = attrs.Factory(lambda self: 2 * self.n, takes_self=True)"
        yield f"{full} takes_self", record(full, twice, after=shows("thing.m"))
        appends = "def change(thing, n):\n    thing.items.append(n)\n" + shows("list(thing.items)")
        yield f"{full} list", record(full, "n: int\nitems: list[int] = attrs.Factory(list)", after=appends)
    for hook in ("attrs.setters.NO_OP", "attrs.setters.frozen", "lambda _, __, n: n + 100"):
        yield f"on_setattr={hook}", record("attrs.define", f"n: int = attrs.field(on_setattr={hook})")
    yield "attr.ib", record("attr.s", "n = attr.ib()")


def pydantic_cases():
    yield from dataclass_cases("pydantic.dataclasses.dataclass")
    for slots in switches("slots"):
        checked = f"pydantic.dataclasses.dataclass({slots}, config=dict(validate_assignment=True))"
        yield checked, record(checked, "n: int = pydantic.Field(ge=0)")
    for frozen in switches("frozen"):
        bases = f"pydantic.BaseModel, {frozen}"
        for extra in ("ignore", "forbid"):
            yield f"model {frozen} {extra}", record("", bases=f"{bases}, extra='{extra}'")
        extras = "def make(n):\n    return Thing(n=n, m=1)\ndef change(thing, n):\n    thing.m = n\n"
        dumps = shows("[thing.model_dump(), sorted(thing.model_fields_set)]")
        yield f"model {frozen} allow", record("", bases=f"{bases}, extra='allow'", after=extras + dumps)
        aliased = "def make(n):\n    return Thing(count=n)\n" + shows("thing.model_dump(by_alias=True)")
        yield f"model {frozen} alias", record("", "n: int = pydantic.Field(alias='count')", bases, after=aliased)
        checked = f"{bases}, validate_assignment=True"
        yield f"model {frozen} validated", record("", "n: int = pydantic.Field(ge=0)", checked, after=dumps)
        private = "def change(thing, n):\n    thing._seen = n\n" + shows("thing._seen")
        yield f"model {frozen} private", record("", "n: int\n_seen: int = 0", bases, after=private)
        computed = "n: int\n@pydantic.computed_field\n@property\ndef twice(self) -> int:\n    return 2 * self.n"
        yield f"model {frozen} computed", record("", computed, bases, after=dumps)
        yield f"model {frozen} cached", record("", CACHED, bases, after=shows("thing.label"))
        unset = "def change(thing, n):\n    thing.m = n\n"
        yield f"model {frozen} unset", record("", "n: int\nm: int = 2", bases, after=unset + dumps)
        root = "def make(n):\n    return Thing(n)\ndef number(thing):\n    return thing.root\n"
        root += "def change(thing, n):\n    thing.root = n\n" + shows("thing.model_dump()")
        yield f"model {frozen} root", record("", "pass", f"pydantic.RootModel[int], {frozen}", after=root)
        generic = f"pydantic.BaseModel, Generic[T], {frozen}"
        yield f"model {frozen} generic", record("", "n: T", generic)
        subscripted = "def make(n):\n    return Thing[int](n=n)"
        yield f"model {frozen} subscripted", record("", "n: T", generic, after=f"{subscripted}\nOfInt = Thing[int]")
        child = "class Child(Thing):\n    m: int = 2\ndef make(n):\n    return Child(n=n)\n"
        yield f"model {frozen} subclass", record("", bases=bases, after=child + dumps)
    yield "frozen field", record("", "n: int = pydantic.Field(frozen=True)", "pydantic.BaseModel")


GRID = dict([*standard_cases(), *attrs_cases(), *pydantic_cases()])
# A read would fill a cache on one replica only.  The slots of a frozen attrs class are the exception: none is stored.
CACHING = [
    case
    for case in GRID
    if (case.endswith("cached") and case != "attrs.frozen(slots=True) cached")
    or (case.endswith("cache_hash") and "define" in case)
]
CASES = [case for case in GRID if case not in CACHING]


@pytest.fixture
def imported(tmp_path, monkeypatch):
    """Import a source.  The garbage collector is off, so the classes that `slots=True` has replaced stay alive."""

    def load(source):
        path = tmp_path / "shelves.py"
        path.write_text(HEADER + source)
        spec = importlib.util.spec_from_file_location("shelves", path)
        module = importlib.util.module_from_spec(spec)
        monkeypatch.setitem(sys.modules, "shelves", module)
        spec.loader.exec_module(module)
        return module

    gc.disable()
    yield load
    gc.enable()


def outcome(function, *arguments):
    try:
        return function(*arguments)
    except Exception as error:
        return type(error).__name__


class Pair:
    """A replicated shelf, and a plain one that gets the same calls."""

    def __init__(self, module, directory):
        self.driven, self.plain, self.module = Driven(module.Shelf, directory), module.Plain(), module

    def call(self, name, *arguments):
        types = self.driven.machine.types
        return types.decode(self.driven.call("key", name, *map(types.encode, arguments)))

    def read(self, name, *arguments):
        return self.driven.read("key", name, *map(self.driven.machine.types.encode, arguments))

    def both(self, name, *arguments):
        results = self.call(name, *arguments), getattr(self.plain, name)(*arguments)
        self.compare()
        return results

    def compare(self):
        assert self.read("views") == self.plain.views()
        assert self.read("relations") == self.plain.relations()
        assert self.module.view(self.read("last")) == self.module.view(self.plain.last())


# A keyed object is stored in the format of a snapshot, which every case goes through, so a sample suffices for it.
@pytest.mark.slow_cases
@pytest.mark.parametrize(
    ("case", "is_keyed"), [(case, False) for case in CASES] + [(case, True) for case in CASES[::7]]
)
def test_a_record_behaves_as_in_plain_python(case, is_keyed, imported, tmp_path):
    module = imported(GRID[case] + SHELF)
    pair, make = Pair(module, tmp_path / "objects" if is_keyed else None), module.make
    returned, expected = pair.both("put", make(1))
    assert type(returned) is type(expected)
    assert module.view(returned) == module.view(expected)
    for call in (("create", 2), ("share",), ("clone",)):
        pair.both(*call)

    is_frozen = outcome(module.change, make(1), 2) is not None or "list" in case
    is_key = is_frozen and outcome(lambda: make(1) in {make(1)}) is True
    if case == "model frozen=True allow":
        with pytest.raises(InvalidTransition, match=r"Thing cannot be a key.*extra fields"):
            pair.call("file", make(3))
        is_key = False
    for _ in range(2):
        if is_key:
            pair.both("file", make(3))
            assert pair.read("count", make(3)) == pair.plain.count(make(3))
        assert outcome(pair.call, "edit", 9, True) is not None
        pair.compare()
        for n in (5, -200):
            assert outcome(pair.call, "edit", n, False) == outcome(pair.plain.edit, n, False)
            pair.compare()
        pair.driven.restart()
        pair.compare()


@pytest.mark.slow_cases
@pytest.mark.parametrize("case", CACHING)
def test_stored_class_with_a_cached_member_is_rejected_with_the_reason(case, imported):
    with pytest.raises(RaftplugError, match=r"cache .*outlast changes|no part of the state; use @property"):
        imported(GRID[case] + SHELF).Shelf()


HOLDER = """
class Holder(raftplug.Replicated):
    {body}

    @raftplug.replicated
    def create(self):
        self.thing = make(1)
        return number(self.thing)
"""


def test_instance_of_the_base_class_of_a_slots_dataclass_can_be_stored(imported):
    source = record(
        "dataclass(frozen=True, slots=True)",
        "base: Base = None",
        "Base",
        before="@dataclass(frozen=True, slots=True)\nclass Base:\n    n: int",
        after="def make(n):\n    return Thing(n, Thing.__base__(n))",
    )
    module = imported(source + HOLDER.format(body="pass"))
    driven = Driven(module.Holder)
    assert driven.call("", "create") == 1
    driven.restart()
    assert driven.machine.subject.thing == module.make(1)


def test_declaring_two_slots_dataclasses_with_the_same_name_is_rejected(imported):
    source = record("dataclass(frozen=True, slots=True)")
    module = imported(f"{source}\nFirst = Thing\n{source}")
    with pytest.raises(InvalidArgument, match="two declared classes are named Thing"):
        Types(module.First, module.Thing)


def test_mutable_attrs_class_is_declared_through_a_field_annotation(imported):
    parts = "@attrs.define\nclass Leaf:\n    n: int\n@attrs.define\nclass Twig:\n    leaf: Leaf"
    module = imported(record("dataclass", "n: int\ntwig: Twig = None", before=parts) + HOLDER.format(body="pass"))
    types = Driven(module.Holder).machine.types
    thing = module.Thing(1, module.Twig(module.Leaf(2)))
    assert types.decode(types.encode(thing)) == thing


@pytest.mark.parametrize(("is_sealed", "protocol"), [(False, 3), (True, 3), (True, 4)])
def test_mutable_attrs_class_needs_an_explicit_declaration_before_protocol_5(is_sealed, protocol, imported):
    driven = Driven(imported(record("attrs.define") + HOLDER.format(body="pass")).Holder)
    driven.machine.effects_for(is_sealed, protocol)
    with pytest.raises(InvalidTransition, match=r"Thing cannot be stored or sent: declare it"):
        driven.call("", "create")
    driven.machine.effects_for(True, 5)
    assert driven.call("", "create") == 1

    listed = Driven(imported(record("attrs.define") + HOLDER.format(body="types = raftplug.Types(Thing)")).Holder)
    listed.machine.effects_for(True, protocol)
    assert listed.call("", "create") == 1


def test_record_errors_of_release_050_are_unchanged_under_protocol_4(imported):
    pair = Pair(imported(GRID["model frozen=True allow"] + SHELF), None)
    pair.driven.machine.effects_for(True, 4)
    with pytest.raises(InvalidTransition, match="dict is mutable, and cannot be a key"):
        pair.call("file", pair.module.make(1))

    swaps = "n: int\ndef __setattr__(self, name, value):\n    super().__setattr__('__dict__', {name: value})"
    pair = Pair(imported(record("dataclass", swaps) + SHELF), None)
    pair.both("create", 1)
    pair.driven.machine.effects_for(True, 4)
    with pytest.raises(AttributeError, match="property '__dict__' of 'Thing' object has no setter"):
        pair.call("edit", 2, False)
    pair.driven.machine.effects_for(True, 5)
    pair.both("edit", 2, False)


def test_parametrized_model_created_only_in_a_call_must_be_declared_in_types(imported):
    source = record("", "n: T", "pydantic.BaseModel, Generic[T]", after="def make(n):\n    return Thing[int](n=n)")
    with pytest.raises(InvalidTransition, match=r"raftplug.Types\(Thing\[int\]\)"):
        Driven(imported(source + HOLDER.format(body="pass")).Holder).call("", "create")
    listed = imported(source + HOLDER.format(body="types = raftplug.Types(Thing[int])"))
    assert Driven(listed.Holder).call("", "create") == 1
