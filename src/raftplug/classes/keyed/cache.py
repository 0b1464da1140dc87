"""`Cache`: the objects in memory.  The table always has the right keys and deadlines, but may have older bodies."""

from collections import OrderedDict
from collections.abc import Callable
from typing import Any, Final

from raftplug import core
from raftplug.core import _cy as cython

if not cython.compiled:
    from raftplug.classes.tracking.sizes import Size

# A snapshot or a checkpoint begins by writing the changed objects, which must not take an election timeout.
_MOST_CHANGED: Final = 2_000
_MOST_CHANGED_BYTES: Final = 4 << 20


@cython.final
@cython.cclass
class Loaded:
    """An object in memory.

    Attributes:
        parts: see `State.parts`.
        chain: the checksum of its changes.
        due: none of its timers is earlier.
        size: the bytes that it counts for, with its key; 0 if it does not exist yet.
        measured: `State.size`, from its first call on.
    """

    parts: tuple[Any, ...]
    edition: int
    chain: cython.longlong
    due: Any
    size: int = cython.declare(cython.longlong, visibility="public")
    measured: Size | None

    def __init__(self, parts: tuple[Any, ...], edition: int, chain: int, due: int | None, size: int) -> None:
        self.parts, self.edition, self.chain, self.due, self.size = parts, edition, chain, due, size
        self.measured = None


@cython.final
@cython.cclass
class Cache:
    """Keeps the objects that were used last.

    Args:
        most, most_bytes: its bounds.  The last object stays in any case.
        write: stores an object in the table.
    """

    _most: cython.longlong
    _most_bytes: cython.longlong
    _write: Callable[[str, Loaded], None]
    _objects: Any
    _changed: Any
    _bytes: cython.longlong
    _changed_bytes: cython.longlong

    def __init__(self, most: int, most_bytes: int, write: Callable[[str, Loaded], None]) -> None:
        self._most, self._most_bytes, self._write = most, most_bytes, write
        self._objects, self._changed = OrderedDict(), OrderedDict()
        self._bytes = self._changed_bytes = 0

    @cython.ccall
    def has(self, key: str) -> cython.bint:
        return key in self._objects

    @cython.ccall
    def get(self, key: str) -> Loaded | None:
        loaded: Loaded | None = self._objects.get(key)
        if loaded is not None:
            self._objects.move_to_end(key)
        return loaded

    @cython.ccall
    def add(self, key: str, loaded: Loaded) -> None:
        """Add an object as the table has it."""
        self._objects[key] = loaded
        self._bytes += loaded.size
        self._trim()

    @cython.ccall
    def change(self, key: str, loaded: Loaded, growth: cython.longlong) -> None:
        """A cached object has changed, and its size by `growth`."""
        self._bytes += growth
        self._changed_bytes += growth if key in self._changed else loaded.size
        self._changed[key] = loaded
        while len(self._changed) > (_MOST_CHANGED if self._changed_bytes <= _MOST_CHANGED_BYTES else 1):
            self.save(next(iter(self._changed)))
        if self._bytes > self._most_bytes:
            self._trim()

    @cython.ccall
    def save(self, key: str) -> None:
        """Write an object if it has changed."""
        loaded: Loaded | None = self._changed.get(key)
        if loaded is not None:
            self._write(key, loaded)
            del self._changed[key]
            self._changed_bytes -= loaded.size

    def save_all(self) -> None:
        for key in sorted(self._changed):
            self.save(key)

    @cython.ccall
    def remove(self, key: str) -> None:
        """Write an object if it has changed, and forget it."""
        self.save(key)
        loaded: Loaded | None = self._objects.pop(key, None)
        if loaded is not None:
            self._bytes -= loaded.size

    def clear(self) -> None:
        """Forget all objects, with their changes."""
        self._objects.clear()
        self._changed.clear()
        self._bytes = self._changed_bytes = 0

    @cython.cfunc
    def _trim(self) -> None:
        while len(self._objects) > (self._most if self._bytes <= self._most_bytes else 1):
            self.remove(next(iter(self._objects)))


if not cython.compiled:
    core.use_compiled(globals())
