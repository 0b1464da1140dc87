"""An assignment runs a class's `__setattr__` and descriptors, and what they change is stored and rolled back."""

from dataclasses import dataclass
from weakref import WeakKeyDictionary

import attrs
import pydantic
import pytest

import raftplug
from raftplug import Replicated, logged
from raftplug.errors import InvalidArgument, UnsafeCode
from raftplug.machine.code_walk import members_of
from raftplug.testing import advance
from support.carts import Driven


def wallet(*bases, **members):
    """Return a new class with these bases and members."""

    @raftplug.replicated
    def deposit(self, amount, fails=False):
        self.balance += amount
        if fails:
            raise ValueError("refused")
        return self.balance

    return type(Replicated)("Wallet", bases or (Replicated,), {"balance": 0, "deposit": deposit, **members})


def with_attrs(field, *bases, **options):
    return attrs.define(slots=False, **options)(wallet(*bases, balance=field, __annotations__={"balance": int}))


@attrs.define(slots=False)
class Validated:
    balance: int = attrs.field(default=0, validator=attrs.validators.ge(0))


class Bypassing:
    def __setattr__(self, name, value):
        object.__setattr__(self, name, value)


class BypassingSome:
    def __setattr__(self, name, value):
        (object if name == "balance" else Replicated).__setattr__(self, name, value)


class Cooperative:
    def __setattr__(self, name, value):
        super().__setattr__(name, value)


class Delegating:
    def __setattr__(self, name, value):
        self._assign(name, value)

    def _assign(self, name, value):
        Replicated.__setattr__(self, name, value)


class Descriptor:
    def __get__(self, instance, owner=None):
        return self if instance is None else getattr(instance, "_balance", 0)

    def __set__(self, instance, value):
        instance._balance = value


class WithDefault(Descriptor):
    def __get__(self, instance, owner=None):
        return getattr(instance, "_balance", 0)


class WithoutDefault(Descriptor):
    def __get__(self, instance, owner=None):
        if instance is None:
            raise AttributeError  # This tells `dataclass` that the field has no default.
        return super().__get__(instance)


class Untracked(Descriptor):
    @raftplug.unchecked  # As in a library, which is not checked.
    def __set__(self, instance, value):
        object.__setattr__(instance, "_balance", value)


class UnderItsOwnName:
    @raftplug.unchecked
    def __get__(self, instance, owner=None):
        return self if instance is None else vars(instance).get("balance", 0)

    @raftplug.unchecked
    def __set__(self, instance, value):
        vars(instance)["balance"] = value


class InDict:
    def __set_name__(self, owner, name):
        self.name = name

    def __get__(self, instance, owner=None):
        return 0 if instance is None else instance.__dict__.get(self.name, 0)

    def __set__(self, instance, value):
        instance.__dict__[self.name] = value


class NotNegative:
    def __setattr__(self, name, value):
        if value < 0:
            raise ArithmeticError
        super().__setattr__(name, value)


class CheckedDescriptor(WithDefault):
    def __set__(self, instance, value):
        if value < 0:
            raise ArithmeticError
        instance._balance = value


FORMS = {
    "validator": lambda: with_attrs(attrs.field(default=0, validator=attrs.validators.ge(0))),
    "converter": lambda: with_attrs(attrs.field(default=0, converter=int)),
    "hook": lambda: with_attrs(0, on_setattr=lambda _, __, value: value),
    "attrs mixin": lambda: wallet(Validated, Replicated),
    "later attrs mixin": lambda: wallet(Replicated, Validated),
    "mixin": lambda: wallet(Bypassing, Replicated),
    "later mixin": lambda: wallet(Replicated, Bypassing),
    "mixin, for some names": lambda: wallet(BypassingSome, Replicated),
    "second mixin": lambda: wallet(Cooperative, Bypassing, Replicated),
    "super": lambda: wallet(Cooperative, Replicated),
    "helper": lambda: wallet(Delegating, Replicated),
    "dataclass": lambda: dataclass(wallet(__annotations__={"balance": int})),
    "descriptor": lambda: wallet(balance=Descriptor()),
    "untracked descriptor": lambda: wallet(balance=Untracked()),
    "descriptor with a default": lambda: wallet(balance=WithDefault()),
    "descriptor without one": lambda: wallet(balance=WithoutDefault()),
    "shadowed descriptor": lambda: wallet(balance=UnderItsOwnName()),
    "descriptor that writes to __dict__": lambda: wallet(balance=InDict()),
    "property": lambda: wallet(balance=property(Descriptor().__get__, Descriptor().__set__)),
}


@pytest.fixture(params=["single", "keyed"])
def directory(request, tmp_path):
    return tmp_path if request.param == "keyed" else None


@pytest.mark.parametrize("make", FORMS.values(), ids=FORMS)
def test_assignment_survives_a_restart_and_is_rolled_back_if_its_call_fails(make, directory):
    driven = Driven(make(), directory)
    driven.call("a", "deposit", 10)
    driven.call("a", "deposit", 10)
    assert driven.outcome("call", "a", "deposit", 5, True) == ("ValueError", "refused")
    driven.restart()
    assert driven.call("a", "deposit", 1) == 21


@pytest.mark.parametrize(
    "make",
    [
        lambda: wallet(Replicated, NotNegative),
        lambda: wallet(NotNegative, Replicated),
        lambda: wallet(balance=CheckedDescriptor()),
        FORMS["validator"],
        FORMS["later attrs mixin"],
    ],
)
def test_every_assignment_is_validated(make):
    subject = make()()
    subject.deposit(10)
    with pytest.raises((ArithmeticError, ValueError)):
        subject.deposit(-50)
    assert subject.balance == 10


@dataclass
class Pocket:
    coins: int = InDict()


def test_descriptor_of_a_dataclass_may_write_to_its_dict(directory):
    class Coat(Replicated):
        def __init__(self):
            self.pocket = Pocket()

        @raftplug.replicated
        def add(self, fails=False):
            self.pocket.coins += 1
            if fails:
                raise ValueError
            return self.pocket.coins

    driven = Driven(Coat, directory)
    driven.call("a", "add")
    driven.outcome("call", "a", "add", True)
    driven.restart()
    assert driven.call("a", "add") == 2


class KeepsValue(WithDefault):
    def __set__(self, instance, value):
        self.value = value


class KeepsTable(WithDefault):
    def __init__(self, table):
        self.table = table

    def __set__(self, instance, value):
        self.table[instance] = value


@pytest.mark.parametrize("descriptor", [KeepsValue(), KeepsTable({}), KeepsTable(WeakKeyDictionary())])
def test_descriptor_that_keeps_the_value_in_itself_is_refused(descriptor):
    with pytest.raises(UnsafeCode, match=r"descriptor Wallet\.balance .* on the object that it is given"):
        wallet(balance=descriptor)


def test_entry_before_protocol_9_still_skips_a_later_hook_and_keeps_an_untracked_change():
    skipping, bypassing = Driven(wallet(Replicated, NotNegative)), Driven(wallet(Bypassing, Replicated))
    for driven in (skipping, bypassing):
        driven.machine.effects_for(True, 8)
    assert skipping.outcome("call", "", "deposit", -5) == -5
    bypassing.outcome("call", "", "deposit", 5, True)
    assert bypassing.call("", "deposit", 0) == 5


@pytest.mark.parametrize("form", ["mixin", "validator"])
def test_tracking_a_hook_does_not_change_what_the_code_fingerprint_sees(form):
    kind = FORMS[form]()
    before = members_of(kind)
    kind()
    assert members_of(kind) == before


def test_deletion_through_a_hook_is_rolled_back():
    class Session(Replicated):
        def __init__(self):
            self.token = 1
            logged.call_later(1, self._expire)

        def _expire(self):
            del self.token
            raise LookupError

        @raftplug.unchecked
        def __delattr__(self, name):
            object.__delattr__(self, name)

    session = Session()
    with pytest.raises(LookupError):
        advance(session, 1)
    assert session.token == 1


def test_error_about_slots_names_the_attrs_option():
    with pytest.raises(InvalidArgument, match=r"define it with slots=False$"):
        attrs.define(wallet(__annotations__={"balance": int}))
    with pytest.raises(InvalidArgument, match=r"attributes in __dict__$"):
        dataclass(slots=True)(wallet(__annotations__={"balance": int}))


class Address(pydantic.BaseModel):
    city: str = "Bonn"

    def edit(self, form, city):
        fields = self.__dict__
        if form == "update":
            fields.update(city=city)
        elif form == "item":
            vars(self)["city"] = city
        elif form == "operator":
            fields |= {"city": city}
        else:
            fields.pop("city")
            fields.setdefault("city", city)


class Profile(Replicated):
    def __init__(self):
        self.address = Address()

    @raftplug.replicated
    def move(self, form, city, fails=False):
        self.address.edit(form, city)
        if fails:
            raise ValueError

    def city(self):
        return self.address.city


@pytest.mark.parametrize("form", ["update", "item", "operator", "pop"])
def test_write_to_a_models_dict_survives_a_restart_and_is_rolled_back_if_its_call_fails(form, directory):
    driven = Driven(Profile, directory)
    driven.call("a", "move", form, "Kiel")
    driven.outcome("call", "a", "move", form, "Ulm", True)
    driven.restart()
    assert driven.read("a", "city") == "Kiel"


def test_entry_before_protocol_9_still_keeps_a_failed_calls_write_to_a_models_dict():
    driven = Driven(Profile)
    driven.machine.effects_for(True, 8)
    driven.outcome("call", "", "move", "item", "Ulm", True)
    assert driven.read("", "city") == "Ulm"


@dataclass(frozen=True)
class Zip:
    code: int

    def __eq__(self, other):
        return self.code == other.code


def test_write_to_a_models_dict_does_not_compare_the_key_of_an_earlier_change():
    class Directory(Profile):
        def __init__(self):
            self.address, self.zips = Address(), {}

        @raftplug.replicated
        def register(self):
            self.zips[Zip(24103)] = 1
            self.address.edit("item", "Kiel")

    directory = Directory()
    directory.register()
    assert directory.city() == "Kiel"


class Doubling:
    def __setattr__(self, name, value):
        super().__setattr__(name, 2 * value)


class Score(Replicated, Doubling):
    def __init__(self):
        self.points = 1

    def total(self):
        return self.points

    @raftplug.replicated
    def touch(self): ...


def test_initial_state_of_a_log_before_protocol_9_still_skips_a_later_hook(directory):
    driven = Driven(Score, directory, logs_schemas=False)
    assert driven.read("a", "total") == 2
    driven.machine.effects_for(True, 8)
    assert driven.read("a", "total") == 1
