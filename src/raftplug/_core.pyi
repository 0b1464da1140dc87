# The compiled core.  What also exists in Python has the types of that source.
from collections.abc import Callable
from typing import Any

from raftplug.client.loan import Loan as Loan
from raftplug.client.loop import ClientLoop as ClientLoop
from raftplug.client.loop import ClientView as ClientView
from raftplug.codec import decode as decode
from raftplug.codec import encode as encode
from raftplug.codec import pack as pack
from raftplug.core.configuration import Configuration as Configuration
from raftplug.core.durations import CommitLatency as CommitLatency
from raftplug.core.durations import Durations as Durations
from raftplug.core.future import Future as Future
from raftplug.core.log import Log as Log
from raftplug.core.log import Message as Message
from raftplug.core.log import Progress as Progress
from raftplug.core.log import Ready as Ready
from raftplug.core.log import end_of_block as end_of_block
from raftplug.core.notices import Notices as Notices
from raftplug.core.pipeline import Calls as Calls
from raftplug.core.pipeline import Waker as Waker
from raftplug.core.pipeline import answer as answer
from raftplug.core.pipeline import append_proposals as append_proposals
from raftplug.core.pipeline import ends_at as ends_at
from raftplug.core.pipeline import execute as execute
from raftplug.core.pipeline import now_us as now_us
from raftplug.core.raft import Raft as Raft
from raftplug.core.requester import Requester as Requester
from raftplug.core.requester import RequesterView as RequesterView
from raftplug.core.sessions import Sessions as Sessions
from raftplug.core.sessions import as_reply as as_reply
from raftplug.core.sessions import check_name as check_name
from raftplug.core.sessions import decode_bounds as decode_bounds
from raftplug.core.sessions import decode_open as decode_open
from raftplug.core.sessions import decode_transition as decode_transition
from raftplug.core.sessions import encode_open as encode_open
from raftplug.core.sessions import encode_transition as encode_transition
from raftplug.node.admission import Admission as Admission
from raftplug.node.admission import Process as Process
from raftplug.node.deadlines import Agenda as Agenda
from raftplug.node.gathering import Gathering as Gathering
from raftplug.node.group_commit import GroupCommit as GroupCommit
from raftplug.node.turn import Turn as Turn
from raftplug.replica.applier import Applier as Applier
from raftplug.replica.checksums import checksum_of as checksum_of
from raftplug.replica.driver import Driver as Driver
from raftplug.replica.execution import Execution as Execution
from raftplug.replica.job import MachineJob as MachineJob
from raftplug.replica.leadership import Leadership as Leadership
from raftplug.replica.pace import Pace as Pace
from raftplug.replica.pace import used_by_thread as used_by_thread
from raftplug.replica.proposals import Proposals as Proposals
from raftplug.replica.quiescence import Quiescence as Quiescence
from raftplug.replica.reads import Read as Read
from raftplug.replica.reads import Reads as Reads
from raftplug.replica.requests import Requests as Requests
from raftplug.replica.stuck import Stuck as Stuck
from raftplug.replica.stuck import heard as heard
from raftplug.replica.ticks import Ticks as Ticks
from raftplug.replica.transition_states import TransitionStates as TransitionStates
from raftplug.replica.versions import Versions as Versions
from raftplug.storage.blocks import block_parity as block_parity
from raftplug.storage.blocks import block_sums as block_sums
from raftplug.storage.blocks import encode_changes as encode_changes
from raftplug.storage.blocks import encode_record as encode_record
from raftplug.storage.interface import Write
from raftplug.storage.outcomes import GroupOutcomes as GroupOutcomes
from raftplug.storage.outcomes import Outcomes as Outcomes
from raftplug.storage.outcomes import StoppedAt as StoppedAt
from raftplug.transport.redis.fast_path import RedisFastPath as RedisFastPath
from raftplug.wire.framing import join_frame as join_frame
from raftplug.wire.framing import pack_command as pack_command
from raftplug.wire.framing import split_frame as split_frame
from raftplug.wire.framing import take_sent as take_sent
from raftplug.wire.outbox import Outbox as Outbox
from raftplug.wire.outbox import Sender as Sender
from raftplug.wire.outbox import address as address
from raftplug.wire.outbox import addressed as addressed
from raftplug.wire.outbox import ids_bytes as ids_bytes
from raftplug.wire.remote_caller import RemoteCaller as RemoteCaller
from raftplug.wire.remote_caller import decode_reply as decode_reply
from raftplug.wire.signing import has_mac as has_mac
from raftplug.wire.signing import is_signed as is_signed
from raftplug.wire.signing import mac_of as mac_of

SOURCE_HASH: str

def import_for_client() -> None: ...
def import_interpreted() -> None: ...
def decode_run(log: Log, lo: int, hi: int) -> list[Any] | None: ...

class Channel:
    cursor: bytes
    unsent: bytes
    rest: bytes
    asked: bool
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
        mark: Any,
        may_split: bool,
        reserve: int,
    ) -> None: ...
    def encode(self, write: Write) -> tuple[Any, ...] | None: ...
    def written(self) -> None: ...
    def take(self) -> tuple[list[Any], tuple[Any, ...]]: ...
    def record(self) -> tuple[Any, ...]: ...
