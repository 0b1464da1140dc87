"""The results of `decide`: what a node does about its membership.

A cluster's *address* (`names`) is a digest of its first groups and first voters.  Nodes receive their frames under it.
"""

from dataclasses import dataclass
from enum import StrEnum

from raftplug.errors import RaftplugError, WrongDirectory


@dataclass(frozen=True, slots=True)
class Restart:
    """Start, or keep running, with what the data directory holds.

    Attributes:
        has_rivals: whether nodes of a conflicting cluster that must stop may still be running.  A starting node waits
            for them to stop before it serves, so that the two clusters do not both accept writes.
    """

    has_rivals: bool = False


@dataclass(frozen=True, slots=True)
class Found:
    """Bootstrap a new cluster at this address, as one of its initial members.

    The running node must get this verdict again before the first election, in case an existing cluster has appeared.
    """

    names: bytes


@dataclass(frozen=True, slots=True)
class Join:
    """Become a member of the cluster at this address, with empty groups."""

    names: bytes


@dataclass(frozen=True, slots=True)
class Wait:
    """Neither bootstrap nor join yet, because there is too little evidence for either.

    Attributes:
        reason: shown to the operator.
        is_brief: whether the other nodes' next discovery records will settle it, so that they are worth waiting for.
    """

    reason: str
    is_brief: bool = False


class Remedy(StrEnum):
    """The fix suggested to the operator of a refused node.  The enum names are stored in data directories."""

    TAKE_OVER = "If this is the cluster that must serve here, start its nodes once with take_over=True"
    JOIN = "To join that cluster, move this data directory away and start the node on an empty one, with auto_join=True"
    REVIVE = f"Start the recovered node, unless it is already running. {JOIN}"
    GO_BACK = "Start the node with the prefix= and the URL that it had before"
    RESTORE = (
        "Both are copies of one cluster, from different backups or with different peers: "
        "move the wrong directories away, and restore the same backup with the same peers on every host"
    )
    STOP_TWIN = "To run the node from this directory, stop the other process, then start it once with take_over=True"
    UNKNOWN = f"{JOIN}. {TAKE_OVER}"  # For a refusal that was stored without its remedy.


@dataclass(frozen=True, slots=True)
class Refuse:
    """Do not start, or stop if running.

    Attributes:
        reason: shown to the operator, with a remedy.
        error: the exception to raise.
        lasts: whether to store the refusal in the data directory.  Otherwise a restart by a supervisor could succeed
            while the rightful cluster is not visible.
        remedy: the fix suggested in `reason`.  It is stored with the refusal if `lasts` is true.
    """

    reason: str
    error: type[RaftplugError] = WrongDirectory
    lasts: bool = False
    remedy: Remedy = Remedy.UNKNOWN


Verdict = Restart | Found | Join | Wait | Refuse
