"""`ApplyContext`: time, entropy and topics, for a state machine that applies an entry.

A leader writes its time and entropy into the log, in TICK entries.  So every replica sees the same at the same index,
and a state machine needs no clock and no source of randomness of its own.
"""

from __future__ import annotations

import random
from collections.abc import Sequence
from struct import Struct
from typing import NamedTuple

from raftplug._base.constants import LIMIT
from raftplug._util.foreign import short
from raftplug.errors import InvalidArgument, MalformedMessage

_TICK = Struct("<QQ8s")
_VERSION = Struct("<I")
_SHAPE_AT, _SHAPE_MARK, _CODE_BYTES = _TICK.size + _VERSION.size, b"class shape 1", 8

Topic = str | bytes
"""A name for a part of the state: see `Wait`."""


class Tick(NamedTuple):
    """The content of a TICK entry.

    Attributes:
        time_us: logged time, µs: the highest that any entry carried, plus the time since this leader's election.
        wall_us: the leader's wall clock, µs since 1970.
        seed: 8 bytes of the leader's entropy.
        version: at which the group applies from here on.
    """

    time_us: int
    wall_us: int
    seed: bytes
    version: int = 1

    def encode(self) -> bytes:
        """The payload of the entry."""
        return _TICK.pack(*self[:3]) + (_VERSION.pack(self.version) if self.version > 1 else b"")

    def with_schema(self, code: bytes, shape: bytes) -> bytes:
        """The payload of an entry that also has the shape of a `Replicated` class, and the id of its code."""
        return _TICK.pack(*self[:3]) + _VERSION.pack(self.version) + _SHAPE_MARK + code + shape

    @classmethod
    def decode(cls, payload: bytes) -> Tick:
        """Read what `encode` wrote.

        Raises:
            MalformedMessage: it is not such a payload.
        """
        if len(payload) > _SHAPE_AT and shape_in(payload):
            payload = payload[:_SHAPE_AT]
        if len(payload) not in (_TICK.size, _TICK.size + _VERSION.size):
            raise MalformedMessage("a tick with a wrong length")
        version = _VERSION.unpack_from(payload, _TICK.size) if len(payload) > _TICK.size else (1,)
        tick = tuple.__new__(cls, _TICK.unpack_from(payload) + version)
        if tick.time_us >= LIMIT or tick.wall_us >= LIMIT:
            raise MalformedMessage("a tick with a time out of range")
        return tick


def shape_in(payload: bytes) -> tuple[bytes, bytes] | None:
    """Return the arguments of `Tick.with_schema`; None for another TICK entry."""
    if not payload.startswith(_SHAPE_MARK, _SHAPE_AT):
        return None
    rest = payload[_SHAPE_AT + len(_SHAPE_MARK) :]
    return rest[:_CODE_BYTES], rest[_CODE_BYTES:]


NO_TICK = Tick(0, 0, bytes(8))
"""Before the first TICK entry."""


class ApplyContext:
    """The argument `at` of `apply_at`, `apply_batch_at` and `tick`: identical on every replica at the same index.

    The object is reused between calls, so do not keep a reference to it.  Only the machine's thread may use it.

    Attributes:
        index: the log index of the entry; in a batch, that of the last entry.
        time_us: logged time in µs.  It is monotonic, and pauses while the group has no leader.  Use it for all
            deadlines.
        wall_us: the leader's wall clock in µs since 1970, for display.  It is not monotonic.
        client: the session of the client that proposed the transition; 0 if there is none.
        version: the machine version in effect, which is the lowest `version` among the members.
        epoch: 0 before any restore or recovery; then the wall clock at the last one, µs since 1970.
        max_state_bytes, history_bytes: the leader's settings of these names, as logged; 0 means no limit is logged yet.
        indexes, clients: in a batch, the index and the session of each transition.
    """

    __slots__ = (
        "_seed",
        "_touched",
        "client",
        "clients",
        "epoch",
        "history_bytes",
        "index",
        "indexes",
        "max_state_bytes",
        "time_us",
        "version",
        "wall_us",
    )

    def __init__(self) -> None:
        self.index = self.epoch = 0
        self.max_state_bytes = self.history_bytes = 0
        self.client = 0
        self.indexes: Sequence[int] = ()
        self.clients: Sequence[int] = ()
        self._touched: dict[Topic, None] = {}
        self.set_tick(NO_TICK)

    @property
    def serial(self) -> int:
        """`index` plus `epoch`: below 2^53, and strictly increasing, also after a restore.

        Use it for fencing tokens and other numbers that are remembered outside the group.  It assumes that the wall
        clock does not go back between restores, and that a group logs fewer than a million entries per second.
        """
        return self.index + self.epoch

    @property
    def has_tick(self) -> bool:
        """Whether a leader has logged a time; only entries from before the machine had `apply_at` have none."""
        return self._seed is not NO_TICK.seed

    def random(self, position: int | None = None) -> random.Random:
        """Return a random generator that is seeded identically on every replica, and differently at each index.

        Use `random`, `getrandbits` and `randbytes`: the other methods may differ between versions of Python.  The seed
        is in the log, so do not use the numbers as secrets.

        Args:
            position: the transition's position in its batch; None outside a batch.
        """
        index = self.index if position is None else self.indexes[position]
        return random.Random(int.from_bytes(self._seed + index.to_bytes(8)))

    def touch(self, *topics: Topic) -> None:
        """Mark topics as changed, so that the queries waiting for them are evaluated again.

        Raises:
            InvalidArgument: a topic is neither str nor bytes.
        """
        for topic in topics:
            self._touched[topic if type(topic) is str or type(topic) is bytes else check_topic(topic)] = None

    def set_tick(self, tick: Tick) -> None:
        """Take over time and entropy from a TICK entry.  For raftplug only."""
        self.time_us, self.wall_us, self._seed, self.version = tick

    def take_touched(self) -> dict[Topic, None]:
        """Return the topics that were touched since the last call, in their order.  For raftplug only."""
        touched, self._touched = self._touched, {}
        return touched


def check_topic(topic: object) -> Topic:
    """The topic, or InvalidArgument."""
    if type(topic) is str or type(topic) is bytes:
        return topic
    raise InvalidArgument(f"a topic is a str or bytes, not {short(topic)}")
