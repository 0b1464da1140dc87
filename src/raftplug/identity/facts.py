"""The inputs of `decide`."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum

from raftplug._base.ids import Id, names_digest
from raftplug.errors import InvalidArgument
from raftplug.wire.directory_record import NodeRecord, Tenure

Stage = Enum("Stage", "NEW BLANK USED")  # No directory yet; neither entries nor a cluster id; either of them.
Place = Enum("Place", "SAME MOVED MOVED_IN_USE")  # See `storage.place`.
# HOME if it last ran under this prefix and server, or if nothing was written since it left.
Arrival = Enum("Arrival", "HOME MOVED")
Life = Enum("Life", "UNKNOWN RUNNING SILENT")  # Whether a record is renewed: it outlives a killed process.


@dataclass(frozen=True, slots=True)
class Disk:
    """What a data directory holds."""

    stage: Stage
    own: NodeRecord  # As the node announces itself.
    place: Place | None = None  # None once the node runs.
    past: Collection[int] = ()  # The nonces of its earlier processes, if its lock proves that they have ended.
    founders: Collection[Id] = ()  # The first voters, while a group of a running node may still be founded.
    may_move: bool = False  # Whether the running node can start again with empty groups, at any address.
    arrival: Arrival = Arrival.HOME
    away: Tenure | None = None  # Under the prefix that it comes from, if it was moved there and had a leader.
    is_barred: bool = False  # Whether a lasting refusal was its last verdict here.


@dataclass(frozen=True, kw_only=True, slots=True)
class Declared:
    """The arguments of `Node`.  Raises InvalidArgument if they contradict each other."""

    id: Id
    groups: Collection[str] = ()
    peers: Sequence[Id] = ()
    bootstrap: bool = False
    join: bool = False
    auto_join: bool = False
    take_over: bool = False
    name: str = ""

    def __post_init__(self) -> None:
        if len(set(self.peers)) != len(self.peers):
            raise InvalidArgument("peers= has a duplicate id")
        if self.bootstrap and self.id not in self.peers and not (self.auto_join and self.peers):
            raise InvalidArgument(
                f"{self.id!r} itself is missing in peers=: list all initial members, the same on every node"
            )
        if self.bootstrap and self.join:
            raise InvalidArgument("give bootstrap=True to found a cluster, or join=True to become a member of one")

    def peers_digest(self) -> str:
        """Unlike the address of a new directory, it stays the same when groups are added or removed."""
        return names_digest("", self.peers)[:8].hex() if self.peers else ""


@dataclass(frozen=True, slots=True)
class Observed:
    """What records and frames show of the other processes that carry any of the node's groups."""

    nodes: Mapping[NodeRecord, Life] = field(default_factory=dict)
    missing: Life = Life.UNKNOWN  # Of a node without a record: SILENT once it would have announced itself.
    other_key: str = ""  # The explanation, if there are records that no key of this node has signed.
    recovered: bytes = b""  # The cluster ids that stopped nodes have declared replaced.
    heard: Collection[Id] = ()  # The first voters whose frames arrive.
    founded: Collection[Id] = ()  # The nodes whose frames have a cluster id.
    wall_ms: int = 0  # The observer's clock.
    stalled: Collection[Id] = ()  # The nodes that know no leader of one of the node's groups, but of another group.

    def having(self, life: Life, nodes: Iterable[NodeRecord]) -> list[NodeRecord]:
        return [node for node in nodes if self.nodes[node] is life]
