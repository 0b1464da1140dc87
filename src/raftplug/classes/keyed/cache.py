"""A write-back cache of keyed objects, so that a call to a recently used object neither decodes nor encodes its row.

The table always has the right keys and timer deadlines, because listings and ticks query it.  Only the bodies of its
rows may be older than the cached objects.
"""

from collections import OrderedDict
from collections.abc import Callable
from typing import Any, Final

from raftplug import core
from raftplug.classes.tracking import collector
from raftplug.core import _cy as cython

if not cython.compiled:
    from raftplug.classes.tracking.sizes import Size

# A snapshot or a checkpoint begins by writing the changed objects, which must not take an election timeout.
_MOST_CHANGED: Final = 2_000
_MOST_CHANGED_BYTES: Final = 4 << 20
# Python needs several times the bytes that the quota counts, but 1.6 KB even for an empty object.  So a small object
# counts for this much, or the same bound would take far more memory for small objects than for large ones.
_LEAST_BYTES = cython.declare(cython.longlong, 256)
_CONTAINERS_PER_OBJECT: Final = 12  # What the garbage collector must visit for a small object.
_ADDITIONS_PER_REPORT: Final = 1_000


@cython.cfunc
def _weight(size: cython.longlong) -> cython.longlong:
    """Return the bytes that an object of this size counts for in the cache."""
    return max(size, _LEAST_BYTES)


@cython.final
@cython.cclass
class Loaded:
    """A decoded object, which the flyweight (the one instance of the user's class) can take as its state.

    Attributes:
        parts: its attributes, timers and interface, as `State.parts` returns them.
        schema_version: the tag with which its row will be written.
        checksum: the running checksum of its changes.
        due: a lower bound on the logged time of its timers; None if it has none.
        size: the bytes that it counts for against the quota, with its key; 0 if it does not exist yet.
        measured: the tracker of that size.  It is made at the first call, since reads need none.
    """

    parts: tuple[Any, ...]
    schema_version: int
    checksum: cython.longlong
    due: Any
    size: int = cython.declare(cython.longlong, visibility="public")
    measured: Size | None

    def __init__(self, parts: tuple[Any, ...], schema_version: int, checksum: int, due: int | None, size: int) -> None:
        self.parts = parts
        self.schema_version = schema_version
        self.checksum = checksum
        self.due = due
        self.size = size
        self.measured = None


@cython.final
@cython.cclass
class Cache:
    """Keeps the most recently used objects, and writes a changed one before it is evicted.

    Args:
        most_objects, most_bytes: its bounds.  The last object stays in any case, since a call is working on it.
        write: stores an object in the table.
    """

    _most_objects: cython.longlong
    _most_bytes: cython.longlong
    _write: Callable[[str, Loaded], None]
    _objects: Any  # By key, the least recently used first.
    _changed: Any  # Those that are newer than their rows, in the order of their first change.
    _bytes: cython.longlong
    _changed_bytes: cython.longlong
    _additions: cython.longlong
    __weakref__: Any  # The collector's tuning must not keep a cache alive.

    def __init__(self, most_objects: int, most_bytes: int, write: Callable[[str, Loaded], None]) -> None:
        self._most_objects = most_objects
        self._most_bytes = most_bytes
        self._write = write
        self._objects = OrderedDict()
        self._changed = OrderedDict()
        self._bytes = 0
        self._changed_bytes = 0
        self._additions = 0

    @cython.ccall
    def has(self, key: str) -> cython.bint:
        return key in self._objects

    @cython.ccall
    def get(self, key: str) -> Loaded | None:
        """Return an object if it is cached, and count that as a use."""
        loaded: Loaded | None = self._objects.get(key)
        if loaded is not None:
            self._objects.move_to_end(key)
        return loaded

    @cython.ccall
    def add(self, key: str, loaded: Loaded) -> None:
        """Add an object whose row is up to date."""
        self._objects[key] = loaded
        self._bytes += _weight(loaded.size)
        self._evict()
        self._additions += 1
        if self._additions % _ADDITIONS_PER_REPORT == 0:
            # A garbage collection that visited a full cache would stop the node for 0.2 s.
            collector.note(self, _CONTAINERS_PER_OBJECT * len(self._objects), True)

    @cython.ccall
    def mark_changed(self, key: str, loaded: Loaded, growth: cython.longlong) -> None:
        """Record that a cached object is newer than its row, and has grown by `growth` bytes."""
        self._bytes += _weight(loaded.size) - _weight(loaded.size - growth)
        if key in self._changed:
            self._changed_bytes += growth
        else:
            self._changed_bytes += loaded.size
        self._changed[key] = loaded
        # One changed object may stay whatever its size, or each call to a large one would encode it.
        while len(self._changed) > 1 and (
            len(self._changed) > _MOST_CHANGED or self._changed_bytes > _MOST_CHANGED_BYTES
        ):
            self.save(next(iter(self._changed)))
        if self._bytes > self._most_bytes:
            self._evict()

    @cython.ccall
    def save(self, key: str) -> None:
        """Write an object if it has changed."""
        loaded: Loaded | None = self._changed.get(key)
        if loaded is not None:
            self._write(key, loaded)
            del self._changed[key]
            self._changed_bytes -= loaded.size

    def save_all(self) -> None:
        """Write all changed objects, in the order of the table's index."""
        for key in sorted(self._changed):
            self.save(key)

    @cython.ccall
    def remove(self, key: str) -> None:
        """Write an object if it has changed, and forget it."""
        self.save(key)
        loaded: Loaded | None = self._objects.pop(key, None)
        if loaded is not None:
            self._bytes -= _weight(loaded.size)

    def clear(self) -> None:
        """Forget all objects, and lose the changes that were not written."""
        self._objects.clear()
        self._changed.clear()
        self._bytes = 0
        self._changed_bytes = 0

    @cython.cfunc
    def _evict(self) -> None:
        """Evict the least recently used objects until the cache is within its bounds."""
        while len(self._objects) > 1 and (len(self._objects) > self._most_objects or self._bytes > self._most_bytes):
            self.remove(next(iter(self._objects)))


if not cython.compiled:
    core.use_compiled(globals())
