# What only the compiled core has.  `core/attributes.pyi` has the types of the rest.
from collections.abc import Callable
from typing import Any

from raftplug.core import Log, Waker
from raftplug.storage.interface import Write

SOURCE_HASH: str

def decode_run(log: Log, lo: int, hi: int) -> list[Any] | None: ...

class Channel:
    cursor: bytes
    unsent: bytes
    rest: bytes
    asked: int
    asked_at: float
    until: float
    packed: int
    received: int
    def __init__(
        self,
        writer: int,
        reader: int,
        signal: int,
        waker: Waker,
        out: bytearray,
        words: bytes,
        cursor: bytes,
        targets: dict[Any, Any],
        expected: Any,
        kind: object,
        room: int,
        until: float,
        clock: Callable[[], float],
        depth: int = 0,
    ) -> None: ...
    def send(self, id: int | str, message: bytes) -> bool: ...
    def ask(self) -> bool: ...
    def wait(self, timeout_s: float, frames: list[bytes]) -> int: ...

class Tail:
    group: str
    term: int
    last: int
    chain: int
    checksum: int
    rows: list[Any]
    state: tuple[Any, ...]
    def __init__(
        self,
        group: str,
        tables: Any,
        state: Any,
        row: Any,
        others: tuple[Any, ...],
        lanes: Any,
        stamp: Any,
        checksum: int,
        digest: Any,
        state_hash: Any,
        needs_next_pair: bool,
        reserve: int,
    ) -> None: ...
    def encode(self, write: Write) -> tuple[Any, ...] | None: ...
    def written(self) -> None: ...
    def take(self) -> tuple[list[Any], tuple[Any, ...]]: ...
    def record(self) -> tuple[Any, ...]: ...
