"""A class whose assignments can be lost, or skip a hook or a descriptor, gets one warning.  Other classes get none."""

import logging
from dataclasses import dataclass

import attrs
import pytest

import raftplug
from raftplug import Replicated, logged
from raftplug.errors import InvalidArgument
from raftplug.testing import advance


def wallet(*bases, **members):
    """Return a new class, since each class is warned of only once."""

    @raftplug.replicated
    def deposit(self, amount, fails=False):
        self.balance += amount
        if fails:
            raise ValueError("refused")
        return self.balance

    return type(Replicated)("Wallet", bases or (Replicated,), {"balance": 0, "deposit": deposit, **members})


def warnings_of(kind, caplog):
    """Use two instances as a unit test would, and return the warnings, and whether a failed call was rolled back."""
    for subject in (kind(), kind()):
        subject.deposit(10)
        with pytest.raises(ValueError, match="refused"):
            subject.deposit(5, fails=True)
        balance = subject.deposit(10)
    return caplog.messages, balance == 20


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


LOSING = {
    "validator": (lambda: with_attrs(attrs.field(default=0, validator=attrs.validators.ge(0))), "define Wallet with"),
    "converter": (lambda: with_attrs(attrs.field(default=0, converter=int)), "define Wallet with"),
    "hook": (lambda: with_attrs(0, on_setattr=lambda _, __, value: value), "define Wallet with"),
    "attrs mixin": (lambda: wallet(Validated, Replicated), "define Validated with"),
    "mixin": (lambda: wallet(Bypassing, Replicated), "use super().__setattr__"),
    "mixin, for some names": (lambda: wallet(BypassingSome, Replicated), "use super().__setattr__"),
    "second mixin": (lambda: wallet(Cooperative, Bypassing, Replicated), "use super().__setattr__"),
    "descriptor": (lambda: wallet(balance=Untracked()), "use super().__setattr__ or setattr"),
}
SKIPPING = {
    "mixin": (lambda: wallet(Replicated, Cooperative), "in Wallet skip Cooperative.__setattr__"),
    "attrs mixin": (lambda: wallet(Replicated, Validated), "in Wallet skip Validated.__setattr__"),
    "descriptor with a default": (lambda: wallet(balance=WithDefault()), "descriptor Wallet.balance: make its __get__"),
    "descriptor without one": (lambda: wallet(balance=WithoutDefault()), "descriptor Wallet.balance: make its __get__"),
    "shadowed descriptor": (lambda: wallet(balance=UnderItsOwnName()), "store the value as _balance"),
}
HARMLESS = {
    "plain": wallet,
    "dataclass": lambda: dataclass(wallet(__annotations__={"balance": int})),
    "attrs": lambda: with_attrs(0),
    "attrs as advised": lambda: with_attrs(attrs.field(default=0, converter=int), on_setattr=attrs.setters.NO_OP),
    "super": lambda: wallet(Cooperative, Replicated),
    "helper": lambda: wallet(Delegating, Replicated),
    "descriptor": lambda: wallet(balance=Descriptor()),
    "property": lambda: wallet(balance=property(Descriptor().__get__, Descriptor().__set__)),
}


@pytest.mark.parametrize(("make", "advice"), LOSING.values(), ids=LOSING)
def test_class_whose_assignments_bypass_change_tracking_gets_one_warning(make, advice, caplog):
    (text,), is_rolled_back = warnings_of(make(), caplog)
    assert text.startswith("assignments in Wallet can be lost")
    assert advice in text
    assert not is_rolled_back  # Logged calls must replay as they ran.


@pytest.mark.parametrize(("make", "expected"), SKIPPING.values(), ids=SKIPPING)
def test_class_whose_assignments_skip_a_hook_or_descriptor_gets_one_warning(make, expected, caplog):
    (text,), _ = warnings_of(make(), caplog)
    assert expected in text


@pytest.mark.parametrize("make", HARMLESS.values(), ids=HARMLESS)
def test_class_whose_assignments_are_tracked_gets_no_warning(make, caplog):
    assert warnings_of(make(), caplog) == ([], True)


def test_untracked_deletion_in_a_timer_gets_the_warning(caplog):
    class Session(Replicated):
        def __init__(self):
            self.token = 1
            logged.call_later(1, self._expire)

        def _expire(self):
            del self.token

        @raftplug.unchecked
        def __delattr__(self, name):
            object.__delattr__(self, name)

    session = Session()
    assert not caplog.messages
    advance(session, 1)
    assert "assignments in Session can be lost" in caplog.text


def test_error_about_slots_advises_an_attrs_form_that_loses_nothing():
    with pytest.raises(InvalidArgument, match=r"slots=False, on_setattr=attrs\.setters\.NO_OP"):
        attrs.define(wallet(__annotations__={"balance": int}))
    with pytest.raises(InvalidArgument, match=r"attributes in __dict__$"):
        dataclass(slots=True)(wallet(__annotations__={"balance": int}))


@pytest.mark.parametrize("make", [LOSING["validator"][0], LOSING["mixin"][0], SKIPPING["shadowed descriptor"][0]])
def test_logging_handler_that_raises_changes_no_result(make, monkeypatch):
    class Failing(logging.Handler):
        def emit(self, record):
            seen.append(record)
            raise OSError(28, "No space left on device")

    seen = []
    monkeypatch.setattr(logging.getLogger("raftplug"), "handlers", [Failing()])
    assert make()().deposit(10) == 10
    assert len(seen) == 1
