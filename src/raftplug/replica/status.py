"""The state of a driver, for people and for tests."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, NamedTuple

from raftplug.constants import LEADER, ROLE_NAMES
from raftplug.ids import Id
from raftplug.replica.state_digests import Divergence
from raftplug.storage.interface import StoredSnapshot

if TYPE_CHECKING:
    from raftplug.replica.driver import Driver

REMEDY: Final = "stop this node, remove its data directory, and let it join again, once its state machine is mended"
"""For a replica that has diverged."""


class DriverView(NamedTuple):
    """The state of a driver, for the simulator and the tests: copies, made when `Driver.inspect` is called.

    Attributes:
        nonce: of this process.
        proposals: how many entries that were proposed here have no answer yet.
        queries: how many reads the state machine answers now.
        transfers: how often this leader was asked to hand over in this term.
        diverged: the replicas that are known to have diverged.
        digests: of this replica's state, by index, the oldest first.
        loading: the durable snapshot that the state machine has not taken over yet.
        directories: the data directories of the members that answered in this term.
        lost: the members that lost entries which they had acknowledged in this term.
        held: how many there are of each thing that must end, by name.
    """

    nonce: int
    proposals: int
    queries: int
    transfers: int
    diverged: tuple[Divergence, ...]
    digests: tuple[tuple[int, bytes], ...]
    loading: StoredSnapshot | None
    directories: dict[Id, bytes]
    lost: tuple[Id, ...]
    held: dict[str, int]


def inspect(driver: Driver) -> DriverView:
    """The state that no other call shows, for the simulator and the tests."""
    return DriverView(
        nonce=driver.nonce,
        proposals=len(driver.proposals.pending),
        queries=len(driver.reads.looking),
        transfers=driver.leadership.transfers,
        diverged=tuple(driver.divergences.known.values()),
        digests=tuple(driver.divergences.latest()),
        loading=driver.installer.loading.snapshot if driver.installer.loading is not None else None,
        directories=dict(driver.directory_ids.heard),
        lost=tuple(driver.directory_ids.lost),
        held={
            "proposals": len(driver.proposals.pending),
            "proposals that were truncated": len(driver.proposals.truncated),
            "reads to confirm": len(driver.reads.confirming),
            "reads to apply for": len(driver.reads.waiting),
            "reads of the state machine": len(driver.reads.looking),
            "waiting queries": len(driver.waits),
            "requests that wait for a leader": len(driver.requests.held),
            "changes of members": len(driver.membership.waiting),
            "transition states to tell": len(driver.states.notes),
            "notices of the commit index": len(driver.notices.waiting),
            **driver.installer.held(),
        },
    )


def status(driver: Driver) -> dict[str, Any]:
    """This replica's row for `raftplug status`, and what a client needs to merge rows; unknown values are None."""
    raft = driver.raft
    problems: list[str] = []
    notes = driver.versions.notes()
    if not driver.abilities.snapshots and driver.applied - raft.log.base_index > driver.settings.snapshot_entries > 0:
        problems.append("the state machine makes no snapshots: the log grows without end")
    if driver.compaction.failed:
        problems.append("the state machine failed to make a snapshot")
    if driver.applier.problem is not None:
        problems.append(driver.applier.problem)
    if driver.ticks is not None and (problem := driver.ticks.problem()) is not None:
        problems.append(problem)
    if driver.on_thread:
        notes.append(f"the state machine took {driver.job.pace.took_ms} ms for one thing: it has a thread of its own")
    problems += [str(each) for each in driver.divergences.known.values()]
    if driver.diverged is not None:
        problems.append(REMEDY)
    problems += driver.directory_ids.problems()
    if raft.repairing:
        last, bound = raft.log.last_index, raft.repairing
        problems.append(f"repairs its damaged log: {last:,} of {bound:,} entries; no vote until then")
    download, loading = driver.installer.download, driver.installer.loading
    if download is not None:
        have, count = download.have, download.snapshot.count
        problems.append(f"fetches the snapshot at {download.snapshot.index}: {have} of {count} pieces are here")
    elif loading is not None:
        problems.append(f"loads the snapshot at {loading.snapshot.index}")
    contact = None
    if raft.role != LEADER and raft.leader is not None:
        contact = (driver.clock() - driver.quiescence.contact()) // 1000
    more = driver.more_status(driver.group)
    return {
        **more,
        "id": driver.id,
        "role": ROLE_NAMES[raft.role],
        "leader": raft.leader,
        "term": raft.term,
        "last": raft.log.last_index,
        "commit": raft.commit,
        "applied": driver.applied,
        "apply": "thread" if driver.on_thread else "loop",
        "contact_ms": contact,
        "quiesced": bool(raft.quiesced),
        "quiet": bool(raft.quiesced),  # Its name in release 5ebeb5a.
        "protocol": driver.sessions.protocol.version,
        "epoch": driver.sessions.protocol.epoch,
        "machine_version": driver.sessions.tick.version,
        "voters": list(raft.configuration.voters),
        "learners": list(raft.configuration.learners),
        "witness": bool(driver.is_witness),
        "problems": problems + more.get("problems", []),
        "notes": notes + more.get("notes", []),
        "metrics": {
            **more.get("metrics", {}),
            "sessions": len(driver.sessions),
            "waiting": len(driver.waits),
            "ticks": driver.applier.ticks,
        },
    }
