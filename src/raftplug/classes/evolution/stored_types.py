"""Checks stored values against the type annotations that a code change has modified.

Python does not enforce annotations, and many programs store values that violate theirs.  So only *changed* annotations
are checked: after `status: str` becomes `status: Status`, for example, the methods no longer recognize a stored
"blocked".  To detect such changes, a schema records each annotation as a string, from protocol 6 on.
"""

from __future__ import annotations

import enum
import typing
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from datetime import date, datetime
from functools import cache, partial
from itertools import repeat
from types import NoneType, UnionType
from typing import Any, Final, NamedTuple, get_args, get_origin

from raftplug.classes.evolution.history import MACHINE_OWNER, name_of, owner_of, place_of
from raftplug.classes.tracking.carried import reached
from raftplug.typed.annotations import annotations_of, constructor_annotations
from raftplug.typed.kinds import has_fields, is_model
from raftplug.typed.shapes import shape_of
from raftplug.typed.stored import standard
from raftplug.typed.types import STANDS_FOR

_WRAPPERS: Final = (typing.Annotated, typing.Final, typing.Required, typing.NotRequired)
_COLLECTIONS: Final = (list, tuple, set, frozenset, deque)
# The numeric promotions that type checkers allow.
_ALSO_ALLOWED: Final[dict[type, tuple[type, ...]]] = {float: (int,), complex: (int, float)}
_DEPTH: Final = 6  # The maximum container nesting to follow in an annotation, which may be recursive.
_MAX_ANNOTATIONS: Final = 1_000

_URL: Final = "Url"
_PYDANTIC_TESTS: Final[dict[str, Callable[[Any], bool]]] = {
    "AwareDatetime": lambda value: isinstance(value, datetime) and value.utcoffset() is not None,
    "NaiveDatetime": lambda value: isinstance(value, datetime) and value.utcoffset() is None,
    # Do not compare with the current time, since all replicas must get the same result.
    **dict.fromkeys(["PastDatetime", "FutureDatetime"], lambda value: isinstance(value, datetime)),
    **dict.fromkeys(["PastDate", "FutureDate"], lambda value: type(value) is date),
    "EmailStr": lambda value: isinstance(value, str),
    **dict.fromkeys(
        ["IPvAnyAddress", "IPvAnyInterface", "IPvAnyNetwork"], lambda value: type(value).__module__ == "ipaddress"
    ),
    _URL: lambda value: _name_of_class(type(value)) == _URL,
}
"""Value tests, by `_name_of_class`, for pydantic annotations whose values need not be instances of the annotation."""
_PYDANTIC_CLASSES: Final = ("BaseModel", "ByteSize", "NameEmail", "PaymentCardNumber")
"""The pydantic classes, other than secrets, whose values are real instances and so can be tested by class."""


class StoredTypes:
    """The type annotations of the running code's attributes and fields.  `classes` maps stored names to classes.

    Attributes:
        texts: maps each place (such as "Row.note") to its annotation, as a normalized string.
    """

    def __init__(self, classes: Mapping[str, type]) -> None:
        self._classes = classes
        self._fit = cache(_Fit)  # It remembers how to test each annotation.
        self._annotations: dict[str, Any] = {}
        for owner, kind in classes.items():
            found = annotations_of(kind)
            if owner != MACHINE_OWNER and not has_fields(kind):
                found = constructor_annotations(kind) | found
            self._annotations |= {place_of(owner, name): annotation for name, annotation in found.items()}
        texts = {place: _text(self._annotations[place]) for place in sorted(self._annotations)}
        self.texts = {place: text for place, text in texts.items() if text != "Any"}

    def changed(self, recorded: Mapping[str, str]) -> dict[str, str]:
        """Return the attributes and fields, such as "Row.note", whose annotations differ from those in `recorded`.

        Each maps to its old annotation as a string, or to "" if it had none.
        """
        return {place: recorded.get(place, "") for place, text in self.texts.items() if recorded.get(place) != text}

    def misfits(self, attributes: dict[str, Any], timers: Any, changed: Mapping[str, str]) -> dict[str, str]:
        """Return a message for each attribute or field in `changed` whose stored values do not all fit its annotation.

        Args:
            attributes, timers: the state's attributes and timers, which are searched for stored values.
            changed: maps each attribute or field to check, such as "Row.note", to its old annotation.
        """
        found = {}
        for place, value in self._values(attributes, timers, changed):
            if place in found:
                continue
            kind: Any = self._classes[owner_of(place)]
            # Tolerate None if the old annotation did not allow it either, as in `count: int = None`: that mismatch is
            # not caused by this code change.
            allows_none = "None" not in changed[place]
            allows_enum_values = is_model(kind) and bool(kind.model_config.get("use_enum_values"))
            misfit = self._fit(allows_none, allows_enum_values).misfit(value, self._annotations[place], _DEPTH)
            if misfit is not None:
                title = f"{kind.__name__}.{name_of(place)}"
                # `rehearsal.misfits` replaces " is now " in this text.
                found[place] = f"{title} is now annotated as {self.texts[place]}, which a stored {misfit} does not fit"
        return found

    def _values(self, attributes: dict[str, Any], timers: Any, places: Iterable[str]) -> Iterator[tuple[str, Any]]:
        """Yield (place, value) for each value stored in one of the `places`, which are names such as "Row.note".

        This searches all objects that are reachable from the state's `attributes` and `timers`.
        """
        by_class: dict[type, list[str]] = {}
        for place in places:
            if owner_of(place) != MACHINE_OWNER:
                by_class.setdefault(self._classes[owner_of(place)], []).append(place)
            elif name_of(place) in attributes:
                yield place, attributes[name_of(place)]
        if not by_class:
            return
        for stored in reached([attributes, timers], skipped=()).values():
            for place in by_class.get(stored.__class__, ()):
                fields = shape_of(stored.__class__).read(stored)
                if name_of(place) in fields:
                    yield place, fields[name_of(place)]


def can_be_checked(annotation: Any) -> bool:
    """Return whether an annotation can rule out some value, unlike `Any`, `object` or a type that cannot be tested."""
    return all(kind not in (Any, object) for kind, _ in _alternatives(annotation))


def describe_misfit(title: str, annotation: Any, value: Any, allows_none: bool) -> str | None:
    """Return a message if `value` does not fit `annotation`, or else None.  `title` names the annotated item."""
    misfit = _Fit(allows_none, allows_enum_values=False).misfit(value, annotation, _DEPTH)
    if misfit is None:
        return None
    return f"{title} is annotated as {_text(annotation)}, which a stored {misfit} does not fit"


class _Option(NamedTuple):
    """One of the types that an annotation allows."""

    fits: Callable[[Any], bool]
    kind: Any
    arguments: tuple[Any, ...]
    has_parts: bool


class _Fit:
    """Checks values against annotations.

    It descends into containers, but not into objects, whose fields are checked separately.
    """

    def __init__(self, allows_none: bool, allows_enum_values: bool) -> None:
        self._allows_none = allows_none
        self._allows_enum_values = allows_enum_values
        # By an annotation's id: its alternatives, and the annotation, whose id must not be reused meanwhile.
        self._options: dict[int, tuple[list[_Option], Any]] = {}

    def misfit(self, value: Any, annotation: Any, depth: int) -> str | None:
        """Return the class name of the value, or of a nested item, that does not fit; None if everything fits."""
        if not depth or (value is None and self._allows_none):
            return None
        found: str | None = _class_of(value).__name__
        for fits, kind, arguments, has_parts in self._options_of(annotation):
            if fits(value):
                for part, hint in _parts(value, kind, arguments) if has_parts else ():
                    if (found := self.misfit(part, hint, depth - 1)) is not None:
                        break
                else:
                    return None
        return found

    def _options_of(self, annotation: Any) -> list[_Option]:
        known = self._options.get(id(annotation))
        if known is None:
            options = [
                _Option(self._test(kind, arguments), kind, arguments, _has_parts(kind, arguments))
                for kind, arguments in _alternatives(annotation)
            ]
            if len(self._options) >= _MAX_ANNOTATIONS:
                self._options = {}
            known = self._options[id(annotation)] = options, annotation
        return known[0]

    def _test(self, kind: Any, arguments: tuple[Any, ...]) -> Callable[[Any], bool]:
        """Return the test for the type `kind` with these type arguments.  It ignores a container's items."""
        if kind is Any:
            return lambda _: True
        if kind is typing.Literal:
            return lambda value: value in arguments
        if typing.is_typeddict(kind):
            return lambda value: isinstance(value, dict)
        if _is_pydantic(kind) and _name_of_class(kind) in _PYDANTIC_TESTS:
            return _PYDANTIC_TESTS[_name_of_class(kind)]
        if kind is date:  # A datetime is an instance of date, but never equals a date.
            return lambda value: not isinstance(value, datetime) and issubclass(_class_of(value), date)
        if kind is tuple and arguments and ... not in arguments:
            return lambda value: isinstance(value, tuple) and len(value) == len(arguments)
        if self._allows_enum_values and issubclass(kind, enum.Enum):
            return lambda value: any(value in (member, member.value) for member in kind)
        return partial(_has_class, (kind, *_ALSO_ALLOWED.get(kind, ())))


def _has_class(kinds: tuple[type, ...], value: Any) -> bool:
    try:
        return issubclass(_class_of(value), kinds)
    except TypeError:  # A `typing.Protocol`, which only a type checker can test.
        return True


def _class_of(value: Any) -> type:
    kind: type = STANDS_FOR.get(type(value), value.__class__)
    return kind


def _has_parts(kind: Any, arguments: tuple[Any, ...]) -> bool:
    """Return whether a type also says what its items must be."""
    return typing.is_typeddict(kind) or bool(arguments and kind is not typing.Literal and not has_fields(kind))


def _parts(value: Any, kind: Any, arguments: tuple[Any, ...]) -> Iterator[tuple[Any, Any]]:
    """Yield the items of a container, each with its annotation."""
    if typing.is_typeddict(kind):
        yield from ((value[key], hint) for key, hint in annotations_of(kind).items() if key in value)
    elif isinstance(value, dict):
        for items, hint in zip((iter(value), iter(value.values())), arguments, strict=False):
            yield from zip(items, repeat(hint))
    elif kind is tuple and ... not in arguments:
        yield from zip(value, arguments, strict=True)
    elif isinstance(value, _COLLECTIONS):
        yield from zip(value, repeat(arguments[0]))


def _alternatives(annotation: Any) -> list[tuple[Any, tuple[Any, ...]]]:
    """Return each class that an annotation allows, with its type arguments, such as `(list, (int,))`.

    A type that cannot be checked at run time is returned as `Any`.
    """
    origin = get_origin(annotation) or annotation
    arguments = get_args(annotation)
    if annotation is None:
        return [(NoneType, ())]
    if origin in (typing.Union, UnionType):
        return [alternative for member in arguments for alternative in _alternatives(member)]
    if origin in _WRAPPERS and arguments:
        return _alternatives(arguments[0])
    if isinstance(annotation, typing.NewType):
        return _alternatives(annotation.__supertype__)
    if isinstance(annotation, typing.TypeVar):
        allowed = annotation.__constraints__ or (annotation.__bound__ or Any,)
        return [alternative for member in allowed for alternative in _alternatives(member)]
    if type(annotation).__name__ == "TypeAliasType":  # The `type` statement of Python 3.12 and later.
        try:
            return _alternatives(annotation.__value__)
        except NameError:  # The alias refers to a name that is imported only for type checking.
            return [(Any, ())]
    is_class = isinstance(origin, type) and _can_be_tested(origin)
    return [(origin, arguments)] if is_class or origin is typing.Literal else [(Any, ())]


def _can_be_tested(kind: type) -> bool:
    """Return whether values can be checked against this class at run time.

    That is false for pydantic classes, such as `Json`, that specify a validation rather than the result's type.
    """
    if not _is_pydantic(kind) or standard(kind) is not None:
        return True
    return kind.__name__ in (*_PYDANTIC_TESTS, *_PYDANTIC_CLASSES)


def _is_pydantic(kind: type) -> bool:
    return kind.__module__.startswith(("pydantic.", "pydantic_core"))


def _name_of_class(kind: type) -> str:
    """Return a class's name.  All pydantic URL types get one name, since most were a single class before 2.10."""
    is_url = any(_is_pydantic(base) and base.__name__.endswith(_URL) for base in kind.__mro__)
    return _URL if is_url else kind.__name__


def _text(annotation: Any, depth: int = _DEPTH) -> str:
    """Return an annotation as a normalized string, so that different spellings of a type compare equal."""
    if annotation is ... or not depth:
        return "..."
    texts = set()
    for kind, arguments in _alternatives(annotation):
        if kind is typing.Literal:
            parts = sorted(map(repr, arguments))
        elif typing.is_typeddict(kind):
            # Halve the depth to keep the text of a recursive TypedDict short.
            parts = sorted(f"{key}: {_text(hint, depth // 2)}" for key, hint in annotations_of(kind).items())
        else:
            parts = [_text(argument, depth - 1) for argument in arguments]
        name = "None" if kind is NoneType else kind.__name__
        if isinstance(kind, type) and _is_pydantic(kind):
            name = _name_of_class(kind)
        texts.add(f"{name}[{', '.join(parts)}]" if parts else name)
    return " | ".join(sorted(texts))


def stored_flags(roots: Iterable[Any]) -> list[enum.Flag]:
    """Return all Flag values that are reachable from the containers in `roots`."""
    found: list[enum.Flag] = []
    for holder in reached(roots, skipped=()).values():
        if isinstance(holder, dict):
            parts: Iterable[Any] = [*holder, *holder.values()]
        elif isinstance(holder, _COLLECTIONS):
            parts = holder
        else:
            parts = shape_of(holder.__class__).read(holder).values()
        found += [part for part in parts if isinstance(part, enum.Flag)]
    return found
