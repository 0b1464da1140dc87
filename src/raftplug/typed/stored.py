"""`StoredAs`: an immutable class whose instances are kept as other values; and the classes that need no declaration."""

from __future__ import annotations

import enum
import ipaddress
import re
from collections.abc import Callable, Iterable, MutableMapping, MutableSequence, MutableSet
from contextlib import suppress
from fractions import Fraction
from functools import lru_cache, partial
from importlib import import_module
from typing import Any, Final, Generic, TypeVar

from raftplug._machine.failures import stops
from raftplug._util.foreign import SECRET, described, is_interrupt, type_name
from raftplug.errors import InvalidArgument, InvalidTransition
from raftplug.typed.scalars import SCALARS
from raftplug.typed.shapes import VALUE, is_value_class, shape_of

T = TypeVar("T")

DUMPS: Final[dict[type, Callable[[Any], Any]]] = {}
"""By class; they order those members of a set that `repr` does not."""

_PYDANTIC: Final = ("pydantic.networks", "pydantic.types", "pydantic_core._pydantic_core")


class StoredAs(Generic[T]):
    """Declares how an immutable class is stored and sent, as an argument of `Types`.

    ::

        types = raftplug.Types(raftplug.StoredAs(PurePosixPath, dump=str, load=PurePosixPath))

    Args:
        kind: the class.  A subclass needs a declaration of its own.
        dump: returns a value that can be stored, the same on every replica.
        load: returns an equal instance for that value, also for those that an earlier `dump` returned.
        secret: whether raftplug's error messages omit the value, and the texts of both functions' exceptions.
        examples: instances for the random calls of `raftplug plugins check`.

    Raises:
        InvalidArgument: the class is mutable or has a form already, or a function is not callable.
    """

    def __init__(
        self,
        kind: type[T],
        dump: Callable[[T], Any],
        load: Callable[[Any], T],
        *,
        secret: bool = False,
        examples: Iterable[T] = (),
    ) -> None:
        if not (isinstance(kind, type) and callable(dump) and callable(load)):
            raise InvalidArgument("StoredAs takes a class and two functions, as in StoredAs(Version, str, Version)")
        is_built_in = kind in (type(None), bool, float, str, bytes, tuple, frozenset, *SCALARS)
        if is_built_in or issubclass(kind, enum.Enum | BaseException):
            raise InvalidArgument(f"the stored form of {kind.__name__} cannot be changed")
        if issubclass(kind, MutableSequence | MutableMapping | MutableSet) or _is_record(kind):
            raise InvalidArgument(f"{kind.__name__} is mutable, so its changes would not be replicated")
        self._kind, self._dump, self._load = kind, dump, load
        self._field = SECRET if secret else VALUE
        self._examples = list(examples)
        DUMPS[kind] = dump

    def _dumped(self, value: T) -> Any:
        return self._call("dump", self._dump, value)

    def _loaded(self, form: Any) -> T:
        made = self._call("load", self._load, form)
        if type(made) is not self._kind:
            raise InvalidTransition(f"the load function of {self._kind.__name__} returned {type_name(made)}")
        return made

    def _call(self, verb: str, function: Callable[[Any], Any], value: Any) -> Any:
        try:
            return function(value)
        except Exception as raised:
            if stops(raised) or is_interrupt(raised):
                raise
            cause = type_name(raised) if self._field == SECRET else described(raised)
        raise InvalidTransition(f"cannot {verb} this {self._kind.__name__}: {cause}")


def _is_record(kind: type) -> bool:
    return is_value_class(kind) and not shape_of(kind).is_frozen


def _address_text(value: Any) -> str:
    """Python versions differ in how they write an IPv4-mapped address."""
    return re.sub(
        r"^::ffff:(\d+\.[\d.]+)",
        lambda found: "::ffff:{:x}:{:x}".format(*divmod(int(ipaddress.IPv4Address(found[1])), 1 << 16)),
        str(value),
    )


def _fraction(form: Any) -> Fraction:
    numerator, denominator = form
    return Fraction(numerator, denominator)


def _url(kind: type, core_name: str, text: str) -> Any:
    """The class's constraints are not applied again: their defaults could change the URL."""
    core = getattr(import_module("pydantic_core"), core_name)
    make = kind if issubclass(kind, core) else core
    url = make(text)
    if str(url) != text:
        with suppress(TypeError):  # An earlier pydantic.
            url = make(text, preserve_empty_path=True)
    return url if make is kind else shape_of(kind).build({"_url": url})


def _secret(kind: type, value: Any) -> Any:
    return shape_of(kind).build({"_secret_value": value})


_ADDRESSES: Final = [f"IPv{version}{what}" for version in "46" for what in ("Address", "Network", "Interface")]
_PYTHON: Final[dict[str, type]] = {
    "fractions.Fraction": Fraction,
    **{f"ipaddress.{name}": getattr(ipaddress, name) for name in _ADDRESSES},
}
_PYTHON_NAMES: Final = {kind: name for name, kind in _PYTHON.items()}


@lru_cache(4_096)
def standard(kind: type) -> StoredAs[Any] | None:
    """The form of a Fraction, of a class of `ipaddress`, and of pydantic's URLs and secrets with their subclasses."""
    if kind is Fraction:
        return StoredAs(Fraction, lambda each: [each.numerator, each.denominator], _fraction)
    if kind in _PYTHON.values():
        return StoredAs(kind, _address_text, kind)
    for name in (
        () if is_value_class(kind) else (each.__name__ for each in kind.__mro__ if each.__module__ in _PYDANTIC)
    ):
        if name == "_SecretBase":
            return StoredAs[Any](kind, lambda each: each._secret_value, partial(_secret, kind), secret=True)
        if (core_name := name.removeprefix("_Base")) in ("Url", "MultiHostUrl"):
            return StoredAs(kind, lambda each: str(getattr(each, "_url", each)), partial(_url, kind, core_name))
    return None


@lru_cache(4_096)
def standard_name(kind: type) -> str | None:
    """The name of a class that needs no declaration; None for any other."""
    if kind.__module__ in _PYDANTIC and standard(kind):
        return f"pydantic.{kind.__name__}"
    return _PYTHON_NAMES.get(kind)


def standard_class(name: str) -> type | None:
    """The inverse of `standard_name`."""
    if type(name) is str and name.startswith("pydantic."):
        with suppress(ImportError):
            for module in _PYDANTIC:
                kind = vars(import_module(module)).get(name.removeprefix("pydantic."))
                if isinstance(kind, type) and standard_name(kind):
                    return kind
    return _PYTHON.get(name)
