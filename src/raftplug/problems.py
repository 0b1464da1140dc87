"""The problems that `status` reports: each has a text, a stable code and a remedy.

A node's row has the texts under "problems", and `{"code", "text", "remedy"}` for each under "problem_details".
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final, NamedTuple

__all__ = ["Problem", "coded", "columns", "problems_in"]

LASTS_S: Final = 8
"""How long a problem that consists of single events, such as refused frames, is reported after the last one."""


class _Code(NamedTuple):
    meaning: str
    remedy: str


CODES: Final = {
    "node_down": _Code(
        "The node does not answer, and no other node hears it.",
        "Restart it on its data directory. If that is lost, use `raftplug members replace`.",
    ),
    "node_silent": _Code(
        "The node does not answer, and no other node can tell whether it runs.",
        "Check that it runs and reaches Redis. If its data directory is lost, use `raftplug members replace`.",
    ),
    "node_unreachable": _Code(
        "The node runs, but this client or the other nodes do not hear it.", "Check its connection to Redis."
    ),
    "voter_dead": _Code(
        "Neither this node nor the others hear a voter, so the group tolerates fewer failures.",
        "Restart that node, or restore its connection. If its data directory is lost, use `raftplug members replace`.",
    ),
    "voter_unreachable": _Code(
        "This node does not hear a voter; the others do, or have not confirmed its loss.",
        "Check that the voter runs, and the connections of both nodes.",
    ),
    "no_leader": _Code(
        "The node hears no leader, so it can serve neither writes nor linearizable reads.",
        "If this outlasts an election, check that a majority of the voters run and reach each other.",
    ),
    "slow_round_trip": _Code(
        "A round trip to a voter takes more than half the election timeout, so elections may fail.",
        "Raise election_timeout_ms on every node to ten round trips, or shorten the network path.",
    ),
    "redis_unreachable": _Code(
        "There is no working connection to Redis.", "Check the Redis server; the nodes resume once they reach it."
    ),
    "redis_error": _Code(
        "Redis rejects commands, or holds invalid data under raftplug's keys.",
        "Run `raftplug doctor`, and check the server's memory, role and ACL.",
    ),
    "redundancy_reduced": _Code(
        "One of several servers is down or rejects messages; another one carries them.",
        "Repair the named server, or remove it from the configuration.",
    ),
    "messages_dropped": _Code(
        "The transport drops outgoing messages.", "Reduce the load or the message size, or use a faster server."
    ),
    "not_member": _Code(
        "The node has a new data directory, and waits to found the cluster or to be admitted to it.",
        "Start the other members. If it was removed, use `raftplug members add`; after a lost volume, set auto_join.",
    ),
    "group_waiting": _Code(
        "A group in the node's configuration is not founded yet. The node's other groups are not affected.",
        "Restart the other nodes with the group in their configuration, or remove a misspelt name.",
    ),
    "machine_differs": _Code(
        "Two nodes run different state machines for a group, and no majority has settled which is right.",
        "Correct the group's machine in the configuration of the node that is wrong, and restart it.",
    ),
    "duplicate_id": _Code("Two processes use the same node id.", "Stop one of them."),
    "transport": _Code(
        "The transport reports a problem without a code.", "Check the transport's server and the network."
    ),
    "frames_refused": _Code(
        "The node receives frames that it refuses.",
        "Check that the sender has this cluster's key, prefix and groups, and its own data directory.",
    ),
    "release_too_old": _Code("A node or client runs a release that the group no longer supports.", "Upgrade it."),
    "disk_full": _Code(
        "The node acknowledges nothing because its disk is full.",
        "Free space on the disk of its data directory; the node resumes automatically.",
    ),
    "quota_reached": _Code(
        "The state is at or close to its quota, so writes that add data are refused.",
        "Delete data, or raise max_state_bytes on every node.",
    ),
    "entries_lost": _Code(
        "A member has lost entries that it had acknowledged.", "Replace that member with `raftplug members replace`."
    ),
    "log_repair": _Code("The node repairs its damaged log from the leader.", "No action is needed."),
    "snapshot_install": _Code("The node downloads or loads a snapshot.", "No action is needed."),
    "no_snapshots": _Code(
        "The log grows without bound because the state machine makes no snapshots.",
        "Implement create_snapshot and set_snapshot in the state machine.",
    ),
    "snapshot_failed": _Code(
        "The state machine failed to make a snapshot, and is not asked again.",
        "Find the error in the node's log, fix the state machine and restart the node.",
    ),
    "digest_failed": _Code(
        "The state machine's digest failed, so this replica is no longer compared.",
        "Fix the state machine's digest and restart the node.",
    ),
    "ticks_behind": _Code(
        "Deadlines pass faster than the state machine expires them.",
        "If this persists, check that the state machine's tick advances due.",
    ),
    "apply_stuck": _Code(
        "The state machine has not returned from an entry for eight election timeouts.",
        "If it never returns on any replica, correct the state machine, or stop the nodes and use `raftplug skip`.",
    ),
    "entry_held": _Code(
        "The node applies nothing, because the next entry is marked to be skipped and the group has not decided yet.",
        "Run `raftplug skip` for the named members and start them, or remove those that are lost.",
    ),
    "diverged": _Code(
        "A replica's state differs from that of the others.",
        "Make the state machine deterministic (`raftplug plugins check`), or undo an edit that changed its behavior; "
        "then replace the diverged member.",
    ),
    "unknown": _Code("A problem without a code, as nodes of release 0.1.1 report them.", "See the node's log."),
}


class Problem(str):
    """The text of a problem, with a code and a remedy.  It is a `str`, so a transport can return it from `problems`.

    Args:
        code: one of docs/reference/problems.md, or a plugin's own.
        text: one line, without secrets.
        remedy: what the operator should do; by default that of the code.
    """

    code: str
    remedy: str

    def __new__(cls, code: str, text: str, remedy: str | None = None) -> Problem:
        self = super().__new__(cls, text)
        self.code = str(code)
        self.remedy = str(remedy or CODES.get(code, CODES["unknown"]).remedy)
        return self

    def __reduce__(self) -> tuple[Any, ...]:
        return Problem, (self.code, str(self), self.remedy)


def coded(code: str, texts: Iterable[str]) -> list[Problem]:
    """Turn each text that has no code into a `Problem` with `code`."""
    return [text if isinstance(text, Problem) else Problem(code, text) for text in texts]


def columns(texts: Iterable[str]) -> dict[str, list[Any]]:
    """Return the fields "problems" and "problem_details" of a node's status, as plain data."""
    details = [{"code": each.code, "text": str(each), "remedy": each.remedy} for each in coded("unknown", texts)]
    return {"problems": [each["text"] for each in details], "problem_details": details}


def problems_in(row: Mapping[str, Any]) -> list[Problem]:
    """Return the problems in a node's status.  One with missing or invalid details has the code "unknown"."""
    texts, details, known = row.get("problems"), row.get("problem_details"), dict[str, str]()
    for each in details if isinstance(details, list) else ():
        match each:
            case {"code": str(code), "text": str(text), "remedy": str(remedy)}:
                known[text] = Problem(code, text, remedy)
    return coded("unknown", [known.get(text, text) for text in map(str, texts)]) if isinstance(texts, list) else []
