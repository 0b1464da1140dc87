"""`StoredAs`: declares that the instances of an immutable class are stored as another value, their *form*.

That is for classes whose fields raftplug cannot copy, such as those written in C.  A `PurePosixPath`, for example, can
be stored as its text.  raftplug has a *standard* `StoredAs` for `Fraction`, for the classes of `ipaddress`, and for
pydantic's URLs and secrets.  These classes need no declaration, and are stored under names like "fractions.Fraction".
"""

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
from raftplug.typed.kinds import is_value_class
from raftplug.typed.scalars import SCALARS
from raftplug.typed.shapes import VALUE, shape_of

T = TypeVar("T")

DUMPS: Final[dict[type, Callable[[Any], Any]]] = {}
"""The `dump` of each class that has a `StoredAs`.  sets.py sorts by it where `repr` does not tell items apart."""

_PYDANTIC_MODULES: Final = ("pydantic.networks", "pydantic.types", "pydantic_core._pydantic_core")
_CACHED_CLASSES: Final = 4_096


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
        if issubclass(kind, MutableSequence | MutableMapping | MutableSet) or _is_mutable_value_class(kind):
            raise InvalidArgument(f"{kind.__name__} is mutable, so its changes would not be replicated")
        self._kind = kind
        self._dump = dump
        self._load = load
        self._field = SECRET if secret else VALUE  # The key of the form in encoded data.  Messages omit a SECRET.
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
        """Run `dump` or `load`.  Its exception becomes InvalidTransition, unless it must stop the replica."""
        try:
            return function(value)
        except Exception as raised:
            if stops(raised) or is_interrupt(raised):
                raise
            cause = type_name(raised) if self._field == SECRET else described(raised)
        # Outside the handler, so that the original exception, which may quote a secret, is not attached.
        raise InvalidTransition(f"cannot {verb} this {self._kind.__name__}: {cause}")


def _is_mutable_value_class(kind: type) -> bool:
    return is_value_class(kind) and not shape_of(kind).is_frozen


# -- the standard forms --------------------------------------------------------------------------------------------


def _dump_address(value: Any) -> str:
    """Return the text of an IP address, always with ::ffff:102:304 where some Python versions write ::ffff:1.2.3.4."""

    def in_hexadecimal(mapped: re.Match[str]) -> str:
        high, low = divmod(int(ipaddress.IPv4Address(mapped[1])), 1 << 16)
        return f"::ffff:{high:x}:{low:x}"

    return re.sub(r"^::ffff:(\d+\.[\d.]+)", in_hexadecimal, str(value))


def _load_fraction(form: Any) -> Fraction:
    numerator, denominator = form
    return Fraction(numerator, denominator)


def _load_url(kind: type, core_name: str, text: str) -> Any:
    """Return a URL of pydantic.  Its class's constraints are not applied again: their defaults could change the URL.

    Depending on pydantic's version, `kind` extends the class `core_name` of pydantic_core, or wraps an instance of it.
    """
    core_class = getattr(import_module("pydantic_core"), core_name)
    make = kind if issubclass(kind, core_class) else core_class
    url = make(text)
    if str(url) != text:  # The parser has added a "/".
        with suppress(TypeError):  # An earlier pydantic lacks the argument.
            url = make(text, preserve_empty_path=True)
    return url if make is kind else shape_of(kind).build({"_url": url})


def _load_secret(kind: type, value: Any) -> Any:
    return shape_of(kind).build({"_secret_value": value})


_ADDRESSES: Final = [f"IPv{version}{what}" for version in "46" for what in ("Address", "Network", "Interface")]
_STDLIB_CLASSES: Final[dict[str, type]] = {
    "fractions.Fraction": Fraction,
    **{f"ipaddress.{name}": getattr(ipaddress, name) for name in _ADDRESSES},
}
_STDLIB_NAMES: Final = {kind: name for name, kind in _STDLIB_CLASSES.items()}


@lru_cache(_CACHED_CLASSES)
def standard(kind: type) -> StoredAs[Any] | None:
    """Return the standard `StoredAs` of a class, or None.  Subclasses of pydantic's URLs and secrets have one too."""
    if kind is Fraction:
        return StoredAs(Fraction, lambda each: [each.numerator, each.denominator], _load_fraction)
    if kind in _STDLIB_CLASSES.values():
        return StoredAs(kind, _dump_address, kind)
    if is_value_class(kind):
        return None
    # pydantic is optional, so its classes are recognized by the names of their bases.
    for name in (base.__name__ for base in kind.__mro__ if base.__module__ in _PYDANTIC_MODULES):
        if name == "_SecretBase":
            return StoredAs[Any](kind, lambda each: each._secret_value, partial(_load_secret, kind), secret=True)
        core_name = name.removeprefix("_Base")
        if core_name in ("Url", "MultiHostUrl"):
            return StoredAs(kind, lambda each: str(getattr(each, "_url", each)), partial(_load_url, kind, core_name))
    return None


@lru_cache(_CACHED_CLASSES)
def standard_name(kind: type) -> str | None:
    """Return the stored name of a class that needs no declaration; None for any other, also for a user's subclass."""
    if kind.__module__ in _PYDANTIC_MODULES and standard(kind):
        return f"pydantic.{kind.__name__}"
    return _STDLIB_NAMES.get(kind)


def standard_class(name: str) -> type | None:
    """Return the class whose `standard_name` this is, or None."""
    if type(name) is str and name.startswith("pydantic."):
        with suppress(ImportError):
            for module in _PYDANTIC_MODULES:
                kind = vars(import_module(module)).get(name.removeprefix("pydantic."))
                if isinstance(kind, type) and standard_name(kind):
                    return kind
    return _STDLIB_CLASSES.get(name)
