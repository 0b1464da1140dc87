"""The vote on digests, which ends with a group's first SEAL entry: members of release 0.3.0 know nothing else.

Replicas that applied the same entries hold the same state, unless a state machine is not deterministic.  Each sends the
digests of its state to the leader, and the leader judges: the digest of a majority of the voters is right; if no
majority has the same, though all have answered or had the time to, the leader's digest is right.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Any, Final

import msgpack

from raftplug._base.constants import DIGESTS, LEADER, LIMIT, NEVER
from raftplug._base.ids import Id
from raftplug._base.statuses import Status
from raftplug.core.error_texts import DIVERGED_REMEDY
from raftplug.errors import Diverged, MalformedMessage
from raftplug.problems import Problem
from raftplug.replica.agreement.divergences import Divergence, Divergences
from raftplug.replica.agreement.verifier import Verifier
from raftplug.replica.apply.replay import Replay
from raftplug.replica.environment import Context
from raftplug.replica.leader.stuck import heard
from raftplug.replica.snapshots.compaction import Compaction

KEPT: Final = 8
"""Of so many indexes, the newest, digests are remembered; and so many are sent at once, since one may be lost."""
_COMPARE_TIMEOUTS: Final = 10  # Election timeouts that the leader waits for the digests of a majority.


class Digests:
    """The known digests of a group's replicas.

    Args:
        id: this replica.
        patience_us: how long the leader waits for voters that have not answered, when others differ.
    """

    def __init__(self, id: Id, patience_us: int) -> None:
        self._id = id
        self._patience_us = patience_us
        self._known: dict[int, dict[Id, bytes]] = {}  # index -> replica -> digest
        self._judge_at = NEVER
        self._waited = 0  # Up to this index the leader does not wait for digests any more.

    def add(self, replica: Id, index: int, digest: bytes) -> None:
        """The state of `replica` after entry `index` has this digest; the first digest for an index counts."""
        self._known.setdefault(index, {}).setdefault(replica, digest)
        while len(self._known) > KEPT:
            del self._known[min(self._known)]

    def of(self, replica: Id, index: int) -> bytes | None:
        """A replica's digest there, if it is known."""
        return self._known.get(index, {}).get(replica)

    def forget(self) -> None:
        """Forget this replica's digests: its state was replaced."""
        for known in self._known.values():
            known.pop(self._id, None)

    def latest(self) -> list[tuple[int, bytes]]:
        """This replica's digests, the oldest first."""
        return [(index, known[self._id]) for index, known in sorted(self._known.items()) if self._id in known]

    def deadline(self) -> int:
        """When `judge` should be called, if nothing comes before: microseconds."""
        return self._judge_at

    def wait_no_more(self) -> None:
        """Another replica is the leader, and judges."""
        self._judge_at = NEVER

    def judge(self, voters: Sequence[Id], now: int) -> tuple[int, list[Divergence], set[Id]]:
        """The leader's verdict: the newest index that can be judged, the diverged replicas there, and the others.

        Args:
            voters: their majority is right.
            now: microseconds.
        """
        if now >= self._judge_at:
            self._waited, self._judge_at = max(self._known, default=0), NEVER
        for index, known in sorted(self._known.items(), reverse=True):
            digests = Counter(known[voter] for voter in voters if voter in known)
            if not digests:
                continue
            right, count = digests.most_common(1)[0]
            if 2 * count <= len(voters):
                if len(set(known.values())) == 1 or self._id not in known:
                    continue
                if sum(digests.values()) < len(voters) and index > self._waited:
                    self._judge_at = min(self._judge_at, now + self._patience_us)
                    continue
                right = known[self._id]
            wrong = [Divergence(id, index, digest, right) for id, digest in known.items() if digest != right]
            return index, wrong, {id for id, digest in known.items() if digest == right}
        return 0, [], set()


class Vote:
    """A follower sends its digests to the leader; the leader compares those of all replicas, and sends its verdict.

    Once the group has seals, it takes no more digests and has no deadline.  The loop's thread calls all of it.
    """

    def __init__(
        self, context: Context, divergences: Divergences, verifier: Verifier, replay: Replay, compaction: Compaction
    ) -> None:
        self._verifier, self._replay, self._compaction = verifier, replay, compaction
        verifier.on_first_seal = self._end
        self._divergences, self._known = divergences, divergences.known
        self._standing = context.standing
        self._raft = context.raft
        self._election_us = 1000 * context.settings.election_timeout_ms
        self._digests = Digests(context.raft.id, _COMPARE_TIMEOUTS * self._election_us)
        self._send = context.send
        self._transfers = 0

    def _end(self) -> None:
        """An outvoted replica differs from the first seal, so it heals like any other."""
        verifier = self._verifier
        if self._standing.has(Status.OUTVOTED):
            verifier.differ(verifier.seals.first, verifier.seals.first, verifier.code)

    def problems(self) -> list[Problem]:
        """The remedy for `status`, if this replica is outvoted."""
        return [Problem("diverged", DIVERGED_REMEDY)] if self._standing.has(Status.OUTVOTED) else []

    def _set_status(self) -> None:
        own = self._divergences.own
        self._standing.change(Status.OUTVOTED, own is not None, lambda: Diverged(f"{own}; {DIVERGED_REMEDY}"))

    def latest(self) -> list[tuple[int, bytes]]:
        """Index and digest of this replica's states, the oldest first."""
        return self._digests.latest()

    def add(self, digests: list[tuple[int, bytes]]) -> None:
        """Take new digests of this replica's state out of a list, and send them to the leader."""
        raft = self._raft
        for index, digest in digests:
            self._digests.add(raft.id, index, digest)
        digests.clear()
        if raft.role == LEADER:
            self._judge()
        elif raft.leader is not None:
            self._send(raft.leader, DIGESTS, encode_digests(self._digests.latest(), False))

    def receive(self, source: Id, body: bytes) -> None:
        """Take the leader's verdict on this replica, or, as the leader, the digests of another one.

        Repeated or late it is harmless.

        Raises:
            MalformedMessage: it is neither.
        """
        raft = self._raft
        if self._verifier.trail.verified:
            return
        digests, is_verdict = decode_digests(body)
        if is_verdict:
            for index, right in digests if source == raft.leader else ():
                own = self._digests.of(raft.id, index)
                if own is not None and own != right:
                    self._report(Divergence(raft.id, index, own, right))
                elif own is not None:
                    self._absolve(raft.id, index)
        elif raft.role == LEADER and source in raft.configuration.members():
            for index, digest in digests:
                if index <= raft.commit:
                    self._digests.add(source, index, digest)
            self._judge()

    def turn(self, now: int) -> None:
        """Let a diverged leader hand over, and judge if the time to wait for digests is over; `now` is in µs."""
        if self._standing.has(Status.OUTVOTED) and not self._verifier.trail.verified:
            self._hand_over()
        if now >= self.deadline():
            self._judge()
        if self._standing.has(Status.OUTVOTED):  # Nothing of such a state may outlast the process.
            self._replay.forget_outcomes()
            self._compaction.abandon_after(0)

    def deadline(self) -> int:
        """When `turn` is due: microseconds."""
        return NEVER if self._verifier.trail.verified else self._digests.deadline()

    def forget_own(self) -> None:
        """Forget this replica's digests: a snapshot replaced its state."""
        self._digests.forget()

    def _judge(self) -> None:
        raft = self._raft
        if raft.role != LEADER:
            self._digests.wait_no_more()
            return
        configuration = raft.configuration
        voters = [voter for voter in configuration.voters if configuration.may_lead(voter)]  # A witness has no state.
        index, wrong, right = self._digests.judge(voters, raft.now)
        for each in wrong:
            self._report(each)
            if each.replica != raft.id:
                self._send(each.replica, DIGESTS, encode_digests([(index, each.expected)], True))
        for replica in [each for each in self._known if each in right]:
            digest = self._digests.of(replica, index)
            if self._absolve(replica, index) and replica != raft.id and digest is not None:
                self._send(replica, DIGESTS, encode_digests([(index, digest)], True))

    def _absolve(self, replica: Id, index: int) -> bool:
        """A replica has the right state at `index`.  Returns: whether it was known to have diverged before.

        It came back with another state; or it was the leader that had diverged, and the others' digests were missing.
        """
        if replica not in self._known or self._known[replica].index >= index:
            return False
        del self._known[replica]
        self._set_status()
        return True

    def _report(self, divergence: Divergence) -> None:
        self._divergences.add(divergence)
        self._set_status()

    def _hand_over(self) -> None:
        raft = self._raft
        if raft.role == LEADER and raft.transferee is None:
            others = heard(raft, raft.now - self._election_us, self._known)
            if others:  # Each in its turn: the last one may be unable to win (sim seed 502232).
                self._transfers += 1
                raft.transfer(others[self._transfers % len(others)])


def encode_digests(digests: Sequence[tuple[int, bytes]], verdict: bool) -> bytes:
    """The body of an item: a replica's digests by index; or, as a verdict, the right ones."""
    return bytes(msgpack.packb([verdict, [list(each) for each in digests]]))


def decode_digests(body: bytes) -> tuple[list[tuple[int, bytes]], bool]:
    """The digests, and whether they are a verdict.

    Raises:
        MalformedMessage: they are none.
    """
    try:
        verdict, pairs = msgpack.unpackb(body)
        digests: list[tuple[int, Any]] = [(index, digest) for index, digest in pairs]
    except (ValueError, TypeError, msgpack.exceptions.UnpackException):
        raise MalformedMessage("malformed state digests") from None
    for index, digest in digests:
        if type(index) is not int or not 0 < index < LIMIT or type(digest) is not bytes or len(digest) > 64:
            raise MalformedMessage("invalid state digests")
    if type(verdict) is not bool or len(digests) > KEPT:
        raise MalformedMessage("invalid state digests")
    return digests, verdict
