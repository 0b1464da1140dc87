"""Parameters and results, with the adapters and converters of `sqlite3`."""

import re
import sqlite3
from collections.abc import Callable, Mapping, Sequence
from sqlite3 import ProgrammingError
from typing import Any

Converter = Callable[[bytes], Any] | None
_PLAIN = {type(None), str, int, float, bytes}


def _value(value: Any) -> Any:
    if type(value) in _PLAIN:
        return value
    value = sqlite3.adapt(value, sqlite3.PrepareProtocol, value)
    if isinstance(value, str):
        return str.__str__(value)
    plain: Any
    for kinds, plain in ((int, int), (float, float), (bytes | bytearray | memoryview, bytes)):
        if isinstance(value, kinds):
            return plain(value)
    if value is not None:
        raise ProgrammingError(f"a parameter of type {type(value).__name__!r} is not supported")
    return None


def adapted(parameters: Any) -> Any:
    """Parameters as plain data."""
    if type(parameters) in (tuple, list) and _PLAIN.issuperset(map(type, parameters)):
        return list(parameters)
    if isinstance(parameters, Mapping):
        return {str.__str__(name): _value(value) for name, value in parameters.items()}
    if not hasattr(parameters, "__getitem__"):
        raise ProgrammingError("parameters must be a sequence or a mapping")
    return [_value(parameters[index]) for index in range(len(parameters))]


def detected(name: str, declared: str | None, detect_types: int) -> tuple[str, Converter]:
    """The name that a column is given, and its converter."""
    converter = None
    if detect_types & sqlite3.PARSE_COLNAMES and "[" in name:
        if match := re.search(r"\[([^\[\]]*)\]", name):
            converter = sqlite3.converters.get(match[1].upper())
        name = name.partition("[")[0].removesuffix(" ")
    if converter is None and detect_types & sqlite3.PARSE_DECLTYPES and declared:
        converter = sqlite3.converters.get(re.split(r"[ (]", declared)[0].upper())
    return name, converter


def converted(row: Sequence[Any], converters: Sequence[Converter]) -> tuple[Any, ...]:
    """A row; a converter gets the bytes of a value."""
    return tuple(
        value if convert is None or value is None else convert(value if type(value) is bytes else str(value).encode())
        for value, convert in zip(row, converters, strict=True)
    )
