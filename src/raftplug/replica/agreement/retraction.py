"""Decides when healthy replicas may overrule a seal that was logged from corrupt state.

This is Rule Retract in docs/internals/agreement.md.

A seal normally stands whatever the other members compute, because a caller may know its outcomes.  But some corruption,
such as a lost page write, is detected only after the leader has responded and sealed.  No healthy replica can ever
match that seal, and the only state that does match it is wrong.

So a replica that finds its files corrupt *retracts* the outcomes that it has computed, by saying so in its reports.  If
a majority of the voters diverge from a seal of those outcomes, with the same code and all in the same way, the leader
waives the seal as it would for `accept_changed_outcomes`.  Both conditions are needed.  Without corruption, the
majority may merely run in a changed environment.  And if replicas contradict each other, the code is nondeterministic.

That majority must include a voter that has retracted nothing.  A rebuilt replica has only replayed the log, in the
current environment, and its corruption may not have affected any response.  So it can confirm a healthy voter's
outcomes, but cannot stand in for a healthy voter.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import combinations
from struct import Struct
from typing import Final

from raftplug.replica.agreement.divergences import Divergence

# Unpacks the results and state checksums from `Divergence.digest`.  Skips the item order checksum, which may vary.
_DIGEST: Final = Struct("<I4xI")


def is_explained(divergence: Divergence, retracted: int) -> bool:
    """Return whether some member's corrupt state may be the only reason why a replica's results differ from a seal.

    `retracted` is the last entry that was executed on corrupt state.  A divergence that a code change explains does not
    count.
    """
    return not divergence.is_edit and 0 < divergence.index <= retracted


def is_overruled(divergences: Sequence[Divergence], voters: int, retracted: int) -> bool:
    """Return whether a majority of voters agree with each other, but differ from a seal computed from corrupt state.

    Args:
        divergences: for each voter whose results differ from a seal, where and how they differ.
        voters: how many voters have a state machine.
        retracted: the last entry that a member has reported as executed on corrupt state.
    """
    explained = [divergence for divergence in divergences if is_explained(divergence, retracted)]
    is_unanimous = not any(_contradict(one, other) for one, other in combinations(explained, 2))
    return 2 * len(explained) > voters and is_unanimous


def _contradict(one: Divergence, other: Divergence) -> bool:
    """Return whether two replicas have different results or states at the same seal.  A checksum of 0 means unknown."""
    if one.expected != other.expected or not len(one.digest) == len(other.digest) == _DIGEST.size:
        return False
    pairs = zip(_DIGEST.unpack(one.digest), _DIGEST.unpack(other.digest), strict=True)
    return any(first and second and first != second for first, second in pairs)
