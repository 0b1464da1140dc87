"""The msgpack encoding of plain data, which is what transitions, queries, results and snapshots consist of.

Plain data means None, bool, int from -2^63 to 2^64 - 1, float, str, bytes, list, and dict with str or int keys.
Decoding must return an equal value of the same type.  So tuples are rejected, since they would come back as lists, and
so are subclasses, which would come back as their base class.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any, Final, Protocol

import msgpack

from raftplug.errors import InvalidTransition, MalformedMessage
from raftplug.inspection.foreign import described, is_interrupt, short, text_of, type_name

__all__ = ["decode", "encode"]

DEPTH: Final = 100
"""The nesting limit for lists and dicts in a transition, query or result.  It also rejects self-containing lists."""
SNAPSHOT_DEPTH: Final = 300
"""The nesting limit for snapshots.  It is higher, since a state machine nests accepted values in its containers."""

_PART_BYTES: Final = 64 << 10
_SCALARS: Final = frozenset({type(None), bool, int, float, str, bytes})
_KEYS: Final = frozenset({str, int})
_packers: list[msgpack.Packer] = []  # A pool of idle packers: creating one costs more than using it.
_message_packers: list[msgpack.Packer] = []
_WHAT = "use None, bool, int, float, str, bytes, list, or dict with str or int keys"


def encode(value: object, depth: int = DEPTH) -> bytes:
    """Encode plain data as msgpack.  Lists and dicts may be nested at most `depth` deep.

    Raises:
        InvalidTransition: the value is not plain data; the message says which part is at fault, and where it is.
    """
    try:
        if type(value) in _SCALARS or _is_plain(value, depth):
            # The types are checked above, since msgpack accepts more than plain data (bytearray, any key type).
            # strict_types keeps msgpack from converting a value that another thread inserts after that check.
            try:
                packer = _packers.pop()  # No other thread uses it until it is put back.
            except IndexError:
                packer = msgpack.Packer(strict_types=True)
            data: bytes = packer.pack(value)
            # A packer's buffer never shrinks, so do not reuse one that has encoded a large value.
            if len(data) <= _PART_BYTES:
                _packers.append(packer)
            return data
    except MemoryError:
        raise
    except Exception as error:  # Even the type check can raise, if a value's class has a custom metaclass.
        if is_interrupt(error):
            raise
        raise InvalidTransition(_fault(value, depth) or f"not plain data: {described(error)}") from None
    raise InvalidTransition(_fault(value, depth) or "it was changed while it was encoded: copy it first")


def pack(message: list[Any]) -> bytes:
    """Encode an internal raftplug message, without validation.  Same result as `msgpack.packb`, twice as fast."""
    try:
        packer = _message_packers.pop()
    except IndexError:
        packer = msgpack.Packer()
    data: bytes = packer.pack(message)
    if len(data) <= _PART_BYTES:
        _message_packers.append(packer)
    return data


def decode(data: bytes, depth: int = DEPTH) -> Any:
    """Decode msgpack bytes into plain data.  Memory use is bounded by the length of `data`.

    Raises:
        MalformedMessage: `data` is not a valid encoding of plain data.
    """
    try:
        value = msgpack.unpackb(data, raw=False, strict_map_key=False, timestamp=1, ext_hook=_refuse)
    except (ValueError, TypeError, OverflowError, msgpack.UnpackException, RecursionError) as error:
        why = text_of(error) or type_name(error)
        raise MalformedMessage(f"these {len(data)} bytes are not plain data: {why}") from None
    if type(value) in _SCALARS or _is_plain(value, depth):
        return value
    raise MalformedMessage(f"these {len(data)} bytes are not plain data: {_fault(value, depth)}")


def encode_in_parts(value: object, depth: int = SNAPSHOT_DEPTH) -> Iterator[bytes]:
    """Encode plain data incrementally, yielding parts so that the whole encoding is never in memory at once.

    Raises:
        InvalidTransition: during iteration, if the value is not plain data or was modified while being encoded.
    """
    packer = msgpack.Packer(strict_types=True, autoreset=False)
    try:
        for _ in _pack(packer, value, depth):
            if packer.getbuffer().nbytes >= _PART_BYTES:
                yield packer.bytes()
                packer.reset()
    except MemoryError:
        raise
    except Exception as error:
        raise InvalidTransition(_fault(value, depth) or f"not plain data: {described(error)}") from None
    yield packer.bytes()


def _pack(packer: msgpack.Packer, value: Any, depth: int) -> Iterator[None]:
    """Write `value` to `packer`, yielding after each item so that the caller can drain the packer's buffer."""
    kind = type(value)
    if kind is not list and kind is not dict:
        if kind not in _SCALARS:
            raise TypeError(type_name(value))
        packer.pack(value)
        yield
        return
    if depth <= 0:
        raise ValueError("nested too deep")
    if kind is dict:
        if not _KEYS.issuperset(map(type, value)):
            raise TypeError("a key")
        packer.pack_map_header(len(value))
    else:
        packer.pack_array_header(len(value))
    for key in value:
        item = key
        if kind is dict:
            packer.pack(key)
            item = value[key]
        if type(item) in _SCALARS:
            packer.pack(item)
            yield
        else:
            yield from _pack(packer, item, depth - 1)


class Source(Protocol):
    """The file-like input of a `Decoder`: `read` returns at most `count` bytes, and empty bytes at the end."""

    def read(self, count: int, /) -> bytes: ...


class Decoder:
    """Decodes a stream of consecutive msgpack values without holding all of its bytes in memory.

    Args:
        source: the stream to read.
        limit: the maximum number of items or bytes that an encoded value may claim to contain.
    """

    def __init__(self, source: Source, limit: int) -> None:
        self._unpacker = msgpack.Unpacker(
            source,
            raw=False,
            strict_map_key=False,
            timestamp=1,
            ext_hook=_refuse,
            read_size=_PART_BYTES,
            max_buffer_size=max(limit, _PART_BYTES),
        )

    def next(self, depth: int = SNAPSHOT_DEPTH) -> Any:
        """Decode and return the next value.

        Raises:
            MalformedMessage: the stream has ended, or the next bytes are not plain data.
        """
        try:
            value = self._unpacker.unpack()
        except (ValueError, TypeError, OverflowError, msgpack.UnpackException, RecursionError) as error:
            raise MalformedMessage(f"not plain data: {text_of(error) or type_name(error)}") from None
        if not _is_plain(value, depth):
            raise MalformedMessage(f"not plain data: {_fault(value, depth)}")
        return value

    def position(self) -> int:
        """Return the total encoded size, in bytes, of the values decoded so far."""
        return int(self._unpacker.tell())


def _refuse(code: int, data: bytes) -> None:
    raise ValueError(f"an extension type ({code})")


def _is_plain(value: object, depth: int) -> bool:
    """Return whether `value` contains only plain types.  Each container is scanned in C; only containers recurse."""
    kind = type(value)
    if kind in _SCALARS:
        return True
    inside: Iterable[object]
    if kind is dict:
        if not _KEYS.issuperset(map(type, value)):  # type: ignore[call-overload]
            return False
        inside = value.values()  # type: ignore[attr-defined]
    elif kind is list:
        inside = value  # type: ignore[assignment]
    else:
        return False
    if depth == 0:
        return False
    if _SCALARS.issuperset(map(type, inside)):
        return True
    for item in inside:  # noqa: SIM110  # `all` would use two stack frames per nesting level.
        if type(item) not in _SCALARS and not _is_plain(item, depth - 1):
            return False
    return True


def _fault(value: object, depth: int) -> str | None:
    """Describe where and why `value` is not plain data.  Only called after a value is rejected, so it may be slow."""
    pending: list[tuple[object, tuple[object, ...]]] = [(value, ())]
    while pending:
        here, path = pending.pop()
        where = "".join(f"[{short(step, 40)}]" for step in path[:8]) + ("…" if len(path) > 8 else "")
        reason = _fault_of_one(here, depth - len(path))
        if reason is not None:
            return f"at {where}: {reason}" if path else reason
        if type(here) is dict:
            pairs = list(here.items())
        elif type(here) is list:
            pairs = list(enumerate(here))
        else:
            continue
        for key, _ in pairs:
            if type(here) is dict and (not _is_one_of(type(key), _KEYS) or _fault_of_one(key, depth)):
                reason = _fault_of_one(key, depth) or f"{type_name(key)} cannot be a key"
                return f"in the keys{' at ' + where if path else ''}: {reason}; {_WHAT}"
        pending.extend((item, (*path, key)) for key, item in reversed(pairs))
    return None


def _fault_of_one(value: object, depth: int) -> str | None:
    kind = type(value)
    if kind is int and not -(1 << 63) <= value < 1 << 64:  # type: ignore[operator]
        return "an int outside -2^63 … 2^64 - 1 is not plain data: send it as a str"
    if kind is str:
        try:
            value.encode()  # type: ignore[attr-defined]
        except UnicodeEncodeError:
            return "a str with a lone surrogate is not plain data: send it as bytes"
    if (kind is list or kind is dict) and depth <= 0:
        return "nested too deep"
    if kind is tuple:
        return "tuple is not plain data: use a list"
    if not _is_one_of(kind, _SCALARS) and kind is not list and kind is not dict:
        name = type_name(value)
        # Bypass the metaclass, whose attribute lookup could raise.
        if "__dataclass_fields__" in type.__getattribute__(kind, "__dict__"):
            advice = f"declare `types = raftplug.Types({name})` in the machine; a client sends `types.encode(…)`"
            return f"{name} is not plain data; {_WHAT}; or {advice}"
        return f"{name} is not plain data; {_WHAT}"
    return None


def _is_one_of(kind: type, kinds: frozenset[type]) -> bool:
    """Return whether `kind` is in `kinds`, by identity: a metaclass's `==` could return anything, or raise."""
    return any(kind is each for each in kinds)
