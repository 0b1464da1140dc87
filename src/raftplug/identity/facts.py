"""The inputs of `decide`: what is on a node's disk, what it was told, and what it sees of other nodes."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto

from raftplug._base.ids import Id, names_digest
from raftplug.errors import InvalidArgument
from raftplug.identity.verdicts import Remedy
from raftplug.wire.directory_record import NodeRecord, RunHistory


class Stage(Enum):
    """How much a data directory holds."""

    NEW = auto()  # It has not been created yet.
    BLANK = auto()  # It exists, but has neither entries nor a cluster id.
    USED = auto()  # It has entries or a cluster id.


class Place(Enum):
    """Whether a data directory's files are where they last ran.  Moved files may be a copy: see `storage.place`."""

    SAME = auto()
    MOVED = auto()  # Its last process had stopped cleanly.
    MOVED_IN_USE = auto()  # It had not, so that process may still run on the original files.


class Arrival(Enum):
    """Whether a data directory starts under the prefix and server that it had before."""

    HOME = auto()  # It does, or it returns there and nothing was written since it left.
    MOVED = auto()


class Life(Enum):
    """Whether a record is being renewed.  Its presence alone proves nothing, since it outlives a killed process."""

    UNKNOWN = auto()  # It has not been watched for long enough.
    RUNNING = auto()
    SILENT = auto()


@dataclass(frozen=True, slots=True)
class Disk:
    """What a data directory holds.

    Attributes:
        stage: whether it exists, and has data.
        own: the record with which the node announces itself.
        place: whether its files were moved.  It is None once the node runs.
        past: the nonces of its earlier processes, if its lock proves that they have ended.
        founders: the initial members, while a group of the running node has yet to be bootstrapped.
        may_move: whether the running node can start again with empty groups, to join a cluster at any address.
        arrival: whether it comes from another prefix or server.
        away: its run history under the prefix that it comes from, if it had been moved there and had a leader there.
        is_barred: whether its last verdict under this prefix was a lasting refusal.
        remedy: what that refusal advised.
    """

    stage: Stage
    own: NodeRecord
    place: Place | None = None
    past: Collection[int] = ()
    founders: Collection[Id] = ()
    may_move: bool = False
    arrival: Arrival = Arrival.HOME
    away: RunHistory | None = None
    is_barred: bool = False
    remedy: Remedy = Remedy.UNKNOWN

    @property
    def is_starting(self) -> bool:
        """Whether the verdict is for the start of an existing directory, and not for a running node."""
        return self.place is not None


@dataclass(frozen=True, kw_only=True, slots=True)
class Declared:
    """What the operator has declared: the arguments of `Node` that concern membership.

    Raises:
        InvalidArgument: they contradict each other.
    """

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
            raise InvalidArgument("peers= has a duplicate id: list each initial member once")
        # With `auto_join`, a further node may use the same configuration as the initial members: it joins them.
        may_be_further_node = self.auto_join and bool(self.peers)
        if self.bootstrap and self.id not in self.peers and not may_be_further_node:
            raise InvalidArgument(
                f"{self.id!r} itself is missing in peers=: list all initial members, the same on every node"
            )
        if self.bootstrap and self.join:
            raise InvalidArgument("give bootstrap=True to found a cluster, or join=True to become a member of one")

    def peers_digest(self) -> str:
        """Return a digest of `peers`, by which nodes recognize a cluster with the same initial members.

        The cluster's address cannot serve for that, because a new directory derives it from its groups too.
        """
        if not self.peers:
            return ""
        no_groups = ""
        return names_digest(no_groups, self.peers)[:8].hex()


@dataclass(frozen=True, slots=True)
class Observed:
    """What records and frames show of the other processes that carry any of the node's groups.

    Attributes:
        nodes: their records, and whether each is being renewed.
        missing: what to assume of a node without a record.  It is SILENT once such a node would have announced itself.
        other_key: an explanation for the operator, if there are records that no key of this node has signed.
        recovered: the clusters that are replaced by a recovered or restored one whose node has stopped.  These are
            16-byte ids and marks, concatenated: see `lineage`.
        heard: the initial members whose frames arrive.
        founded: the nodes whose frames have a cluster id, which proves that a cluster was bootstrapped already.
        wall_ms: the observer's clock.
        stalled: the nodes that know a leader of some group, but lack one for a group of this node.
    """

    nodes: Mapping[NodeRecord, Life] = field(default_factory=dict)
    missing: Life = Life.UNKNOWN
    other_key: str = ""
    recovered: bytes = b""
    heard: Collection[Id] = ()
    founded: Collection[Id] = ()
    wall_ms: int = 0
    stalled: Collection[Id] = ()

    def having(self, life: Life, nodes: Iterable[NodeRecord]) -> list[NodeRecord]:
        """Return those of `nodes` that are in this state."""
        return [node for node in nodes if self.nodes[node] is life]
