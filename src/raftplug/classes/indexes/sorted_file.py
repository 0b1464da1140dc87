"""`SortedFile`: a sorted map from bytes to bytes, on disk, that never returns corrupt data.

The map is a B-tree with two levels.  Its leaves, the *blocks*, are in a file.  Its root is in memory, and has each
block's checksum.  So every read is verified, and a flipped bit, a lost write and a truncated file are all noticed.
SQLite cannot promise that: its pages have no checksums, and a row's own checksum does not show that a row is missing.

The file has no journal, because a crash loses the root anyway.  Bytes that are no longer used are overwritten.
"""

from __future__ import annotations

import os
from bisect import bisect_left, bisect_right
from collections import OrderedDict
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final
from zlib import crc32

import msgpack

from raftplug import codec

_PAGE_BYTES: Final = 4096
_ITEM_BYTES: Final = 4  # msgpack's usual overhead for a name and a value.
_CACHE_BYTES: Final = 4 << 20


class Damaged(Exception):
    """A block does not have the content that was written."""


@dataclass(slots=True, eq=False)
class _Block:
    """What the root knows about a block.

    Attributes:
        pages, length, crc: where the block is in the file, and its size and checksum there.
        count, valued: how many items it has, and how many of them have a value that is not empty.
        items: its content, while it is cached.
        names: the sorted keys of `items`, if a scan has needed them.
        size: the approximate encoded size of `items`.
    """

    pages: tuple[int, ...] = ()
    length: int = 0
    crc: int = 0
    count: int = 0
    valued: int = 0
    items: dict[bytes, bytes] | None = None
    names: list[bytes] | None = None
    size: int = 0
    is_changed: bool = False


class SortedFile:
    """Maps *names* to values.  After `Damaged` or `OSError` from any method, the map must be discarded.

    Args:
        root: the result of an earlier `root()`; None to start with an empty file.
    """

    def __init__(self, path: Path, root: Any = None) -> None:
        self._starts: list[bytes]  # A block has the names from its start up to that of the next block.
        self._free: list[int]
        self._end: int  # The number of pages in the file.
        self._starts, blocks, self._free, self._end = root or ([b""], [[()]], [], 0)
        self._blocks = [_Block(tuple(pages), *rest) for pages, *rest in blocks]
        self._cache = OrderedDict[_Block, None]()  # The least recently used block comes first.
        self._cached_bytes = 0
        self._replaced: _Block | None = None  # The block of the last call of `replace`.
        self._file = path.open("r+b" if root else "w+b", buffering=0)

    def close(self) -> None:
        self._file.close()

    def root(self) -> Any:
        """Write all changes, and return the plain data with which the file can be opened again."""
        self._flush()
        blocks = [[block.pages, block.length, block.crc, block.count, block.valued] for block in self._blocks]
        return [self._starts, blocks, self._free, self._end]

    def sync(self) -> None:
        """Write all changes durably, so that the disk holds nothing that was removed."""
        self._flush()
        os.fsync(self._file.fileno())

    # Changing

    def add(self, name: bytes, value: bytes) -> None:
        """Insert a name that the map does not have.  If its block is on disk, append to it instead of reading it."""
        block = self._blocks[bisect_right(self._starts, name) - 1]
        if block.items is None and block.pages:
            data = _encoded({name: value})
            if block.length + len(data) <= _PAGE_BYTES:
                self._write_at(block.pages[0] * _PAGE_BYTES + block.length, data)
                block.length += len(data)
                block.crc = crc32(data, block.crc)
                block.count += 1
                block.valued += bool(value)
                return
        self.swap(name, value)

    def remove(self, name: bytes, value: bytes) -> None:
        """Remove an item that the map has.  If its block is on disk, cut the item out instead of decoding the block."""
        number = bisect_right(self._starts, name) - 1
        block = self._blocks[number]
        is_cut = block.items is None and len(block.pages) == 1 and block.count > 1 and name != self._starts[number]
        if is_cut and self._splice(block, self._read(block), _encoded({name: value}), b""):
            block.count -= 1
            block.valued -= bool(value)
        else:
            self.swap(name, None)

    def replace(self, name: bytes, value: bytes | None) -> bytes | None:
        """Like `swap`.  But if the cache is full, change a block on disk, instead of evicting and encoding another."""
        block = self._blocks[bisect_right(self._starts, name) - 1]
        is_recent, self._replaced = block is self._replaced, block  # A build goes through the names in order.
        is_cold = block.items is None and not is_recent and self._cached_bytes > _CACHE_BYTES - _PAGE_BYTES
        if value and is_cold and len(block.pages) == 1:
            data = self._read(block)
            old = _decoded(data, block.count).get(name)
            if old == value or (old and self._splice(block, data, _encoded({name: old}), _encoded({name: value}))):
                return old
        return self.swap(name, value)

    def _splice(self, block: _Block, data: bytes, old: bytes, new: bytes) -> bool:
        """Replace an encoded item in the `data` of an uncached block with one page.  Return False if that fails."""
        before, *after = data.split(old)
        if len(after) != 1 or len(data) - len(old) + len(new) > _PAGE_BYTES:
            return False  # The same bytes also occur by chance, inside other items, or the block must be split.
        rest = new + after[0]
        self._write_at(block.pages[0] * _PAGE_BYTES + len(before), rest.ljust(len(data) - len(before), b"\0"))
        block.length = len(before) + len(rest)
        block.crc = crc32(rest, crc32(before))
        return True

    def swap(self, name: bytes, value: bytes | None) -> bytes | None:
        """Set a name's value, and return its former value.  None stands for a name that is not in the map."""
        number = bisect_right(self._starts, name) - 1
        block = self._blocks[number]
        items = self._items(block)
        old = items.get(name)
        if old == value:
            return old
        growth = 0
        if old is not None:
            growth -= len(name) + len(old) + _ITEM_BYTES
            del items[name]
        if value is not None:
            growth += len(name) + len(value) + _ITEM_BYTES
            items[name] = value
        block.count = len(items)
        block.valued += bool(value) - bool(old)
        block.size += growth
        self._cached_bytes += growth
        block.names = None
        block.is_changed = True
        if block.size > _PAGE_BYTES and block.count > 1:
            self._split(number, items)
        elif value is None and number:
            if not items:
                self._evict(block)
                del self._starts[number], self._blocks[number]
            elif name == self._starts[number]:
                self._starts[number] = min(items)  # The root must not keep a removed name either.
        return old

    def _split(self, number: int, items: dict[bytes, bytes]) -> None:
        """Move the upper half of a cached block's items to a new block."""
        block = self._blocks[number]
        names = sorted(items)[len(items) // 2 :]
        moved = {name: items.pop(name) for name in names}
        size = sum(len(name) + len(value) + _ITEM_BYTES for name, value in moved.items())
        upper = _Block(count=len(moved), valued=sum(map(bool, moved.values())), items=moved, size=size, is_changed=True)
        block.count -= upper.count
        block.valued -= upper.valued
        block.size -= size
        self._starts.insert(number + 1, names[0])
        self._blocks.insert(number + 1, upper)
        self._cache[upper] = None

    # Reading

    def scan(self, low: bytes, high: bytes, descending: bool = False) -> Iterator[tuple[bytes, bytes]]:
        """Yield the names in [low, high) in order, with their values.  The map must not change meanwhile."""
        numbers = self._numbers(low, high)
        for number in reversed(numbers) if descending else numbers:
            block = self._blocks[number]
            items = self._items(block)
            names = block.names = block.names or sorted(items)
            selected = names[bisect_left(names, low) : bisect_left(names, high)]
            for name in reversed(selected) if descending else selected:
                yield name, items[name]

    def count(self, low: bytes, high: bytes) -> int:
        """Return how many names in [low, high) have a value that sorts before `low`, as the empty value does."""
        numbers = self._numbers(low, high)
        total = 0
        for number in numbers:
            block = self._blocks[number]
            if block.valued or number in (numbers[0], numbers[-1]):
                total += sum(value < low <= name < high for name, value in self._items(block).items())
            else:
                total += block.count
        return total

    def verify(self, start: bytes) -> bytes | None:
        """Read the block for the name `start` from the file.  Return the next block's start, or None at the end."""
        following = bisect_right(self._starts, start)
        self._read(self._blocks[following - 1])
        return self._starts[following] if following < len(self._starts) else None

    def _numbers(self, low: bytes, high: bytes) -> range:
        """Return the numbers of the blocks that may have names in [low, high)."""
        return range(bisect_right(self._starts, low) - 1, bisect_left(self._starts, high))

    # The cache and the file

    def _items(self, block: _Block) -> dict[bytes, bytes]:
        """Return a block's items, and keep them in the cache."""
        while self._cached_bytes > _CACHE_BYTES:
            self._evict(next(iter(self._cache)))
        if block.items is not None:
            self._cache.move_to_end(block)
            return block.items
        items = block.items = _decoded(self._read(block), block.count)
        block.size = block.length
        self._cache[block] = None
        self._cached_bytes += block.size
        return items

    def _evict(self, block: _Block) -> None:
        self._write(block)
        block.items = block.names = None
        del self._cache[block]
        self._cached_bytes -= block.size

    def _flush(self) -> None:
        for block in self._cache:
            self._write(block)

    def _read(self, block: _Block) -> bytes:
        parts = []
        for position, page in enumerate(block.pages):
            self._file.seek(page * _PAGE_BYTES)
            parts.append(self._file.read(min(_PAGE_BYTES, block.length - position * _PAGE_BYTES)))
        data = b"".join(parts)
        if crc32(data) != block.crc:
            raise Damaged(f"page {block.pages[0]} is corrupt")
        return data

    def _write(self, block: _Block) -> None:
        """If a cached block has changed, write it, and fill the rest of its former pages with zeros."""
        if not block.is_changed:
            return
        data = _encoded(block.items or {})
        needed = -(-len(data) // _PAGE_BYTES)
        pages = block.pages
        while len(pages) < needed:
            pages += (self._new_page(),)
        padded = data.ljust(len(pages) * _PAGE_BYTES, b"\0")
        for position, page in enumerate(pages):
            self._write_at(page * _PAGE_BYTES, padded[position * _PAGE_BYTES : (position + 1) * _PAGE_BYTES])
        self._free += pages[needed:]
        block.pages = pages[:needed]
        block.length = len(data)
        block.crc = crc32(data)
        block.is_changed = False

    def _new_page(self) -> int:
        if self._free:
            return self._free.pop()
        self._end += 1
        return self._end - 1

    def _write_at(self, offset: int, data: bytes) -> None:
        self._file.seek(offset)
        while data:  # A write may be partial, as when the disk fills up.  The next one then raises.
            data = data[self._file.write(data) :]


def _decoded(data: bytes, count: int) -> dict[bytes, bytes]:
    items: dict[bytes, bytes] = msgpack.unpackb(b"\xde" + count.to_bytes(2) + data)
    return items


def _encoded(items: Any) -> bytes:
    """Return items as a msgpack map without its header, so that more items can be appended."""
    return codec.pack(items)[1 if len(items) < 16 else 3 :]
