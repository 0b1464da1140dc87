"""The results of `decide`: what a node does about its membership.

A cluster's *address* (`names`) is a digest of its first groups and first voters.  Nodes receive their frames under it.
"""

from dataclasses import dataclass
from enum import StrEnum

from raftplug.errors import RaftplugError, WrongDirectory


@dataclass(frozen=True, slots=True)
class Restart:
    """Go on with what the data directory holds.

    Attributes:
        has_rivals: nodes of another cluster, which must give way, may still run.  A starting node waits for them to
            stop before it serves, so that two clusters do not both accept writes.
    """

    has_rivals: bool = False


@dataclass(frozen=True, slots=True)
class Found:
    """Bootstrap a new cluster at this address, as one of its initial members.

    The running node needs this verdict again for the first election, since an existing cluster may appear until then.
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
        is_brief: the other nodes' next records will decide, so it is worth waiting for them.
    """

    reason: str
    is_brief: bool = False


class Remedy(StrEnum):
    """What the operator of a node that gives way is told to do.  Data directories store the names."""

    TAKE_OVER = "If this is the cluster that must serve here, start its nodes once with take_over=True"
    JOIN = "To join that cluster, move this data directory away and start the node on an empty one, with auto_join=True"
    REVIVE = f"Start the recovered node, unless it runs. {JOIN}"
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
        lasts: the data directory remembers the refusal.  Otherwise a supervisor's restart could succeed while
            the rightful cluster is invisible.
        remedy: the one in `reason`, which is remembered with a lasting refusal.
    """

    reason: str
    error: type[RaftplugError] = WrongDirectory
    lasts: bool = False
    remedy: Remedy = Remedy.UNKNOWN


Verdict = Restart | Found | Join | Wait | Refuse
