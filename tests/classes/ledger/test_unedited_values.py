"""The `tolerant` decoder of cached results and messages does not mistake an unusual class for an edited class."""

import dataclasses

import attrs
import pytest

import raftplug
from raftplug import errors
from raftplug.typed.earlier import tolerant
from raftplug.typed.exceptions import as_declared


class Cents:
    def __get__(self, instance, owner):
        return self if instance is None else vars(instance)["price"] / 100

    def __set__(self, instance, euros):
        vars(instance)["price"] = euros * 100


class Priced:
    price = Cents()

    def __init__(self):
        self.price = 3


@dataclasses.dataclass
class Coded:
    code: int = dataclasses.field(default=400, init=False)

    def __post_init__(self):
        self.detail = "more"


@attrs.define(slots=False)
class Late:
    code: int = attrs.field(init=False)

    def __attrs_post_init__(self):
        self.detail = "more"


class Rejected(Coded, Exception):
    pass


@pytest.mark.parametrize("kind", [Priced, Coded, Late])
def test_cached_value_of_an_unusual_but_unedited_class_decodes_to_that_class(kind):
    declared = raftplug.Types(kind)
    plain = declared.encode(kind())
    value = tolerant(declared, substitutes=True).decode(plain)
    assert type(value) is kind
    assert vars(value) == vars(declared.decode(plain))


def test_cached_exception_keeps_fields_that_are_not_init_arguments():
    error = errors.TransitionFailed("Rejected", "no")
    error.fields = {"detail": "more"}
    raised = as_declared(error, tolerant(raftplug.Types(Rejected), substitutes=True))
    assert (raised.code, raised.detail) == (400, "more")
