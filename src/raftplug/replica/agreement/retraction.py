"""Rule Retract: outcomes that came from a damaged state bind nobody.

A seal normally stands whatever the other members compute, because a caller may know its outcomes.  But some damage,
such as a lost write of a page, is found only after the leader has answered and sealed.  No healthy replica can ever
match that seal, and the only state that does match it is wrong.

So a replica that finds its files damaged *retracts* the outcomes that it has computed, in its reports.  If a majority
of the voters differs from a seal of those outcomes, with equal code and all in the same way, the leader waives the seal
as it would for `accept_changed_outcomes`.  Both conditions are needed.  Without damage, the majority may merely run in
a changed environment.  And replicas that contradict each other have code that is not deterministic.

That majority must include a voter that has retracted nothing.  A rebuilt replica has only replayed the log, in today's
environment, and its damage may have touched no answer at all.  So it can confirm a healthy voter, but not replace one.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import combinations
from struct import Struct
from typing import Final

from raftplug.replica.agreement.divergences import Divergence

_DIGEST: Final = Struct("<I4xI")  # Of a `Divergence`: results and state, without the order of items, which may vary.


def is_explained(divergence: Divergence, retracted: int) -> bool:
    """Return whether a replica may differ only because a damaged state computed the outcomes up to `retracted`."""
    return not divergence.is_edit and 0 < divergence.index <= retracted


def is_overruled(divergences: Sequence[Divergence], voters: int, retracted: int) -> bool:
    """Return whether most voters agree on other outcomes than the retracted ones.

    Args:
        divergences: those of the voters that differ.
        voters: how many voters have a state machine.
        retracted: the last entry whose outcome a member has retracted.
    """
    explained = [divergence for divergence in divergences if is_explained(divergence, retracted)]
    is_unanimous = not any(_contradict(one, other) for one, other in combinations(explained, 2))
    return 2 * len(explained) > voters and is_unanimous


def _contradict(one: Divergence, other: Divergence) -> bool:
    """Return whether two replicas have unequal results or states at the same seal.  A checksum of 0 is unknown."""
    if one.expected != other.expected or not len(one.digest) == len(other.digest) == _DIGEST.size:
        return False
    pairs = zip(_DIGEST.unpack(one.digest), _DIGEST.unpack(other.digest), strict=True)
    return any(first and second and first != second for first, second in pairs)
