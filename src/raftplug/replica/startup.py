"""The start of a replica from its storage: log, snapshot, term and vote."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

from raftplug._base.constants import Limits
from raftplug._base.ids import Id
from raftplug._base.settings import Settings
from raftplug.errors import Corrupt, MalformedMessage
from raftplug.replica.apply.applier import Applier
from raftplug.replica.apply.replay import Replay
from raftplug.replica.environment import Context, Environment, NodeView
from raftplug.replica.members.membership import Membership
from raftplug.replica.skips import SKIP, decisions_in
from raftplug.replica.snapshots.checkpoints import Checkpoints
from raftplug.replica.snapshots.snapshots import Snapshots
from raftplug.storage import snapshot_format
from raftplug.storage.interface import StoredGroup, Write
from raftplug.storage.snapshot_format import Reader

if TYPE_CHECKING:
    from raftplug.core import Log, Raft


class Recovered(NamedTuple):
    """The state with which a replica starts.

    Attributes:
        log: its entries after the snapshot.
        configuration: plain data of the members as of the log's base.
        snapshot: the state machine must load it; None if there is none.
        initial_write: must be durable before the first turn; None if there is nothing to write.
    """

    log: Log
    configuration: list[Any]
    snapshot: Reader | None
    initial_write: Write | None


def recover(
    group: str, configuration: list[Any], stored: StoredGroup, applier: Applier, store: Snapshots, core: Any
) -> Recovered:
    """Read the log, and the beginning of the snapshot.

    Args:
        group: its name, for messages to people.
        configuration: plain data of the bootstrap configuration.
        stored: the content of the storage; its blocks are taken.
        applier: the state machine.  A snapshot that it keeps by itself counts only if the storage is empty.
        store: the snapshots on this disk.
        core: the namespace of one of the two cores.

    Raises:
        Corrupt: the log or the snapshot is damaged.
        WrongDirectory: the state machine is ahead of the log.
        MachineFailed: it raised.
    """
    initial: Write | None = None
    log: Log | None = None
    if stored.snapshot is None and applier.abilities.snapshots and not stored.blocks:
        own = applier.initial_snapshot()
        if own is not None:
            index, term, data = own
            sessions = applier.sessions.snapshot()
            making = store.make(
                index, term, 0, snapshot_format.contents(configuration, sessions, snapshot_format.PLAIN, [data])
            )
            making.hand_over(making.step(lambda: False))
            initial = _whole(group, term, store)
            log = core.Log(index, term, 0)
    try:
        log = stored.take_log(core) if log is None else log
    except MalformedMessage as error:
        raise Corrupt(f"group {group!r}: the stored log: {error}") from None
    # A state machine with a disk of its own may have executed entries that the log lost.
    applier.start(max(log.last_index, stored.repair.bound if stored.repair is not None else 0))
    if stored.snapshot is None:
        return Recovered(log, configuration, None, initial)
    try:
        reader = Reader(stored.snapshot, store.reader(stored.snapshot))
    except MalformedMessage as error:
        raise Corrupt(f"group {group!r}: the stored snapshot at {stored.snapshot.index}: {error}") from None
    return Recovered(log, reader.configuration, reader, None)


def resume(context: Context, checkpoints: Checkpoints, replay: Replay, membership: Membership) -> Reader | None:
    """Return the checkpoint to load in place of the stored snapshot, unless its state may be wrong."""
    reader, log = checkpoints.last(), context.raft.log
    if reader is None or replay.record.diverged:
        return None
    index = reader.snapshot.index
    decisions = decisions_in(log, log.base_index + 1, log.last_index)
    if any(verdict == SKIP and log.base_index < at <= index for _, verdict, at in decisions):
        return None
    membership.learn_whether_witness()
    context.raft.resume(index)
    replay.resume()
    membership.learn_whether_witness()  # It may have joined after the snapshot.
    if context.standing.is_witness is not False:
        return None
    checkpoints.index = index
    return reader


def _whole(group: str, term: int, store: Snapshots) -> Write:
    """Everything of the snapshot that is being made, in one write."""
    part = store.part()
    made, pieces = part.made, part.pieces
    assert made is not None
    store.adopt(made, 0)
    return Write(group, term, None, snapshot=made, snapshot_resets_log=True, pieces=pieces)


def rules(
    id: Id,
    group: str,
    recovered: Recovered,
    stored: StoredGroup,
    settings: Settings,
    environment: Environment,
    node: NodeView,
    joined: bool,
    core: Any,
) -> Raft:
    """The rules of a replica that starts.

    Args:
        id: this replica.
        group: its name, for messages to people.
        recovered: its log and members.
        stored: term and vote.
        settings: times and bounds.
        environment: the clock, and the source of the election timeouts.
        node: its directory, and the spread of the election timeouts.
        joined: whether this member joined a group that had a log.
        core: the namespace of one of the two cores.

    Raises:
        Corrupt: the log is damaged, and the others cannot give it back.
    """
    election_us = settings.election_timeout_ms * 1000
    spread = node.election_spread_us or (lambda leaderless: election_us)
    reluctance = settings.lead_reluctance * election_us
    raft: Raft | None = None

    def draw(_: int) -> int:
        return reluctance + environment.generator.randint(0, spread(raft is None or raft.leader is None))

    made: Raft = core.Raft(
        id,
        core.Configuration.from_plain(recovered.configuration),
        recovered.log,
        max(stored.term, recovered.log.last_term),
        stored.vote,
        environment.clock(),
        election_us,
        settings.heartbeat_ms * 1000,
        draw,
        Limits(settings.max_append_bytes, settings.window_bytes, settings.window_appends, settings.lease_ms * 1000),
        node.directory_id,
        joined,
    )
    raft = made
    if stored.repair is not None:
        raft.repair(*stored.repair)
        if raft.repairing and not raft.configuration.has_quorum(set(raft.configuration.members()) - {id}):
            raise Corrupt(
                f"group {group!r}: the log is damaged after entry {recovered.log.last_index} of {stored.repair.bound}, "
                "and the other voters are too few to repair it: restore a backup"
            )
    return made
