# Type stubs for the fast paths that exist only in the compiled core (`COMPILED_ONLY` in core/manifest.py).
# Everything else takes its types from the Python core: see core/attributes.pyi.  `_core.pyx` has a map of the code.
from collections.abc import Callable
from typing import Any

from raftplug.core import Log, Waker
from raftplug.storage.interface import Write

SOURCE_HASH: str

def decode_run(log: Log, lo: int, hi: int) -> list[Any] | None: ...

class Channel:
    cursor: bytes
    unsent: bytes
    unparsed: bytes
    reads_in_flight: int
    read_sent_at: float
    housekeep_at: float
    packed_bytes: int
    received_bytes: int
    def __init__(
        self,
        *,
        writer_fd: int,
        reader_fd: int,
        wake_fd: int,
        waker: Waker,
        out: bytearray,
        expected: Any,
        frame_kind: object,
        room_bytes: int,
        targets: dict[Any, Any],
        read_command: bytes,
        read_depth: int,
        cursor: bytes,
        housekeep_at: float,
        clock: Callable[[], float],
        tls_writer: Any = None,
        tls_reader: Any = None,
    ) -> None: ...
    def queue_frame(self, to_id: int | str, message: bytes) -> bool: ...
    def flush(self) -> bool: ...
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
        flow_control: Any,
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
