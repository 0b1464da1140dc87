"""The surroundings of a replica: the process that runs it, and the node that it belongs to."""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Protocol

from raftplug._base.ids import Id
from raftplug._base.settings import Settings
from raftplug._util.threads import Executor, run_here
from raftplug.replica.apply.pace import Used
from raftplug.replica.apply.results import Results
from raftplug.replica.members.cluster_identity import ClusterIdentity
from raftplug.storage.outcomes import Outcomes
from raftplug.wire.description import Description, description_of
from raftplug.wire.frames import Send as Send

if TYPE_CHECKING:
    from raftplug.core import Configuration, Meter, Raft, Standing


def ignore(name: str, **arguments: Any) -> None:
    """Take an event that no hook wants."""


@dataclass(frozen=True, kw_only=True, slots=True)
class Environment:
    """The process that runs a replica.  The loop's thread calls all of it; any thread may call the clock.

    Attributes:
        clock: monotonic time, µs.
        generator: the source of randomness.
        send: see `Send`.
        nonce: of this process; replies carry it.
        on_event: takes a hook's name and its arguments.
        executor: runs the jobs of the state machine, one at a time; by default within `Driver.apply`.
        own_thread: gives a slow state machine an executor of its own, or raises Unavailable; None: it has none.
        snapshot_thread: the same for the iterator of a snapshot; it runs beside the state machine.
        used: measures what a job costs its thread; None takes all time for CPU time.
        is_watched: whether an observer wants to know the state of every transition.
        wall_us: the wall clock, µs since 1970.
        call: has the loop call a function in its next turn; any thread.  It may do nothing, which costs latency only.
        outcomes: the node's record of outcomes; None if the replica's storage does not outlast it.
        survives: whether the process goes on although a group has failed; the second argument says whether for good.
        meters: count the requests of the kinds "read" and "write"; None gives the replica its own.
    """

    clock: Callable[[], int]
    generator: random.Random
    send: Send
    nonce: int
    on_event: Callable[..., None] = ignore
    executor: Executor = run_here
    own_thread: Callable[[str], Executor] | None = None
    snapshot_thread: Callable[[str], Executor] | None = None
    used: Used | None = None
    is_watched: Callable[[], bool] = lambda: False
    wall_us: Callable[[], int] = lambda: 0
    call: Callable[[Callable[[], None]], None] = lambda function: None
    outcomes: Outcomes | None = None
    survives: Callable[[str, bool], bool] = lambda group, is_final: False
    meters: dict[str, Meter] | None = None


class Groups(Protocol):
    """The cluster's list of groups: see `raftplug.node.registry.group_list`."""

    def is_removed(self, group: str) -> bool: ...
    def rows(self, configuration: Configuration) -> list[list[Any]]: ...
    def change(
        self, holder: str, configuration: Configuration, name: Any, remove: bool, force: bool
    ) -> Description: ...


@dataclass(frozen=True, kw_only=True, slots=True)
class NodeView:
    """The node's knowledge of itself and of other nodes.  The loop's thread calls all of it.

    Attributes:
        directory_id: uuid of the data directory; None where members are not known by theirs.
        cluster_identity: knows the cluster's id; None where clusters have none.
        nonce_of: the nonce of the process that was last heard under an id; 0 if there was none.
        heard_at: when a node was last heard, µs; None where the nodes are not watched: see `quiescence`.
        is_lost: whether a node has not been heard for an election timeout.
        is_distant: whether a round trip to a node takes more than half an election timeout.
        election_spread_us: an election timeout is drawn from [E, E + spread]; the argument says whether the group has
            no known leader.  None is E.
        protocol_of: the highest protocol version of a node's process; 0 if that is unknown.
        alone_us: counts a request to join under a member's id; for how long only its process was heard there, µs.
        directory_of: the data directory that was last heard under an id.
        more_status: fields of a group's `Driver.status` that only the node knows.
        overview: the node's summary of all groups, which other processes get with the status.
        check: raises WrongDirectory if the node contradicts the description in a group's configuration.
        describe: the description that a group's leader should store with these members.
        after_heartbeat: has the loop visit a group at the next heartbeat, and call a function; None if it cannot.
        groups: None where a cluster has only one.
        time_to_log: the wall clock for a group's leader, µs, or None while it may be wrong.  None where nodes do not
            compare their clocks.
        has_wrong_clock: whether most voters of a group contradict the wall clock of another node.
    """

    directory_id: bytes | None = None
    cluster_identity: ClusterIdentity | None = None
    nonce_of: Callable[[Id], int] = lambda id: 0
    heard_at: Callable[[Id], int] | None = None
    is_lost: Callable[[Id], bool] = lambda id: False
    is_distant: Callable[[Id], bool] = lambda id: False
    election_spread_us: Callable[[bool], int] | None = None
    protocol_of: Callable[[Id], int] = lambda id: 0
    alone_us: Callable[[Id], int] = lambda id: 0
    directory_of: Callable[[Id], bytes | None] = lambda id: None
    more_status: Callable[[str], dict[str, Any]] = lambda group: {}
    overview: Callable[[], dict[str, Any] | None] = dict
    check: Callable[[str, Configuration], None] = lambda group, configuration: None
    describe: Callable[[str, Configuration], Description] = lambda group, configuration: description_of(configuration)
    after_heartbeat: Callable[[str, Callable[[], None]], None] | None = None
    groups: Groups | None = None
    time_to_log: Callable[[str], int | None] | None = None
    has_wrong_clock: Callable[[str, Id], bool] = lambda group, id: False


@dataclass(frozen=True, kw_only=True, slots=True)
class Context:
    """The values that the parts of one replica's driver share.

    Attributes:
        group: the group's name, for messages to people and to hooks.
        core: the namespace of one of the two cores.
        results: makes results of what the state machine returns or raises.
        raft: the rules.
        standing: the replica's status and permissions.
        settings: times and bounds.
        send: queues an item for another process.
        on_event: takes a hook's name and its arguments, and adds group and node.
        touch: makes the driver's next turn a whole one: see `Driver.settle`.
        meters: count the requests of the kinds "read" and "write".
        environment: the process.
        node: its knowledge.
    """

    group: str
    core: Any
    results: Results
    raft: Raft
    standing: Standing
    settings: Settings
    send: Send
    on_event: Callable[..., None]
    touch: Callable[[], None]
    meters: dict[str, Meter]
    environment: Environment
    node: NodeView
