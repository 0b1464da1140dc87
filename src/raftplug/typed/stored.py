"""`StoredAs`: declares that the instances of an immutable class are stored as another value, their *form*.

This is for classes whose fields raftplug cannot copy, such as those written in C.  A `PurePosixPath`, for example, can
be stored as a string.  raftplug has a built-in, *standard* `StoredAs` for `Fraction`, the `ipaddress` classes, and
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

from raftplug.arguments import refuse_one_value
from raftplug.errors import InvalidArgument, InvalidTransition
from raftplug.inspection.foreign import SECRET, described, is_interrupt, type_name
from raftplug.machine.failures import bad_time_in, portable, stops_call
from raftplug.typed.kinds import is_value_class
from raftplug.typed.scalars import SCALARS
from raftplug.typed.shapes import VALUE, shape_of

T = TypeVar("T")

DUMPS: Final[dict[type, Callable[[Any], Any]]] = {}
"""The `dump` function of each class with a `StoredAs`.  sets.py uses it to order items that have the same `repr`."""

_PYDANTIC_MODULES: Final = ("pydantic.networks", "pydantic.types", "pydantic_core._pydantic_core")
_CACHED_CLASSES: Final = 4_096


class StoredAs(Generic[T]):
    """Declares how instances of an immutable class are stored and sent.  Pass it as an argument to `Types`.

    ::

        types = raftplug.Types(raftplug.StoredAs(PurePosixPath, dump=str, load=PurePosixPath))

    Args:
        kind: the class.  Each subclass needs a separate declaration.
        dump: converts an instance to a value that can be stored.  It must return the same value on every replica.
        load: converts that value back to an equal instance.  It must also accept what earlier versions of `dump`
            returned.
        secret: whether raftplug's error messages omit the value, and the messages of exceptions from `dump` and `load`.
        examples: sample instances for the random calls that `raftplug plugins check` makes.

    Raises:
        InvalidArgument: the class is mutable or already has a fixed stored form, or a function is not callable.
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
        # The key of the dumped value in encoded data.  Error messages omit whatever is under the key `SECRET`.
        self._field = SECRET if secret else VALUE
        refuse_one_value(examples, "examples= of StoredAs")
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
        """Run `dump` or `load`, and convert its exceptions to InvalidTransition unless they must stop the replica."""
        try:
            return function(value)
        except Exception as raised:
            if stops_call(raised) or is_interrupt(raised):
                raise
            cause = type_name(portable(raised)) if self._field == SECRET else described(portable(raised))
            bad_time = bad_time_in(raised)  # It stays in the chain, since it stops a replica that loads stored data.
        # Raise outside the handler, so that the original exception, which may quote a secret, is not chained.
        raise InvalidTransition(f"cannot {verb} this {self._kind.__name__}: {cause}") from bad_time


def _is_mutable_value_class(kind: type) -> bool:
    return is_value_class(kind) and not shape_of(kind).is_frozen


# -- the standard forms --------------------------------------------------------------------------------------------


def _dump_address(value: Any) -> str:
    """Format an IP address the same on all Pythons: as ::ffff:102:304, where some versions write ::ffff:1.2.3.4."""

    def in_hexadecimal(mapped: re.Match[str]) -> str:
        high, low = divmod(int(ipaddress.IPv4Address(mapped[1])), 1 << 16)
        return f"::ffff:{high:x}:{low:x}"

    return re.sub(r"^::ffff:(\d+\.[\d.]+)", in_hexadecimal, str(value))


def _load_fraction(form: Any) -> Fraction:
    numerator, denominator = form
    return Fraction(numerator, denominator)


def _load_url(kind: type, core_name: str, text: str) -> Any:
    """Rebuild a pydantic URL without applying its class's constraints again, since their defaults could change it.

    Depending on the pydantic version, `kind` either extends pydantic_core's class `core_name` or wraps an instance.
    """
    core_class = getattr(import_module("pydantic_core"), core_name)
    make = kind if issubclass(kind, core_class) else core_class
    url = make(text)
    if str(url) != text:  # The parser has added a "/".
        with suppress(TypeError):  # Older pydantic versions lack this argument.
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
    """Return raftplug's built-in `StoredAs` for a class, or None.  Subclasses of pydantic URLs and secrets get one."""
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
    """Return the stored name of a class that needs no declaration, such as `Fraction`.

    Return None for any other class, including a user's subclass of such a class.
    """
    if kind.__module__ in _PYDANTIC_MODULES and standard(kind):
        return f"pydantic.{kind.__name__}"
    return _STDLIB_NAMES.get(kind)


def standard_class(name: str) -> type | None:
    """Return the class whose `standard_name` is `name`, or None."""
    if type(name) is str and name.startswith("pydantic."):
        with suppress(ImportError):
            for module in _PYDANTIC_MODULES:
                kind = vars(import_module(module)).get(name.removeprefix("pydantic."))
                if isinstance(kind, type) and standard_name(kind):
                    return kind
    return _STDLIB_CLASSES.get(name)
