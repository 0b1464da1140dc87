"""What members tell each other about their code and their state, in REPORT items.

A member that needs to tell or to know something sends its report as a question, again and again, and gets the other's
as the answer.  Members whose code has the grant have nothing to tell.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

from raftplug import codec
from raftplug._base.constants import LEADER, LIMIT, REPORT
from raftplug._base.ids import Id
from raftplug._base.statuses import Status
from raftplug._machine.fingerprint import STABLE
from raftplug.errors import MalformedMessage
from raftplug.replica.agreement.divergences import Divergence, Divergences
from raftplug.replica.agreement.entries import Sums
from raftplug.replica.agreement.verifier import Verifier
from raftplug.replica.environment import Context
from raftplug.replica.snapshots.compaction import Compaction
from raftplug.replica.snapshots.donor import Donor
from raftplug.replica.snapshots.snapshots import Snapshots
from raftplug.storage import snapshot_transfer


class Report(NamedTuple):
    """The body of a REPORT: plain data, in this order.

    Attributes:
        number: counts the reports of the sender's process.
        answers: the number of the question; 0 if this is one.
        code, label: the stored name of the sender's code; once received, `code` is its id.  Release 0.4.0 has no label.
        is_cautious, is_wary, is_unordered, proven: see `Verifier`.  A member that leaves calls itself cautious.
        accepts: whether it has the setting `accept_changed_outcomes`.
        may_lead: whether its state is right, as far as it knows, and it neither stops nor holds at an entry.
        is_stranded: whether it differs, and finds no state to copy.
        divergence: the last five fields of its `Divergence`, or none.
        last: the last index of its log.
        revoked: the end of the newest grant that it knows.
        shown: the fields of `Verifier.shown`, or none.
        available: the index of the newest proven state of which it has a snapshot, or can make one.
        wanted: asks the receiver for a snapshot at this index or later; 0 does not.
        offer: the fields of its snapshot, if that is proven.
        codes: each item of `Reports.codes`, as a list of three.
        since: with `wanted`, asks for a patch from this index on instead; 0 does not.
        patch: answers that: `since` and the fields of the patch; `since` alone if there will be none; nothing so far.
    """

    number: int
    answers: int
    code: bytes
    is_cautious: bool
    is_wary: bool
    is_unordered: bool
    proven: int
    accepts: bool
    may_lead: bool
    is_stranded: bool
    divergence: list[Any]
    last: int
    revoked: int
    shown: list[int]
    available: int
    wanted: int
    offer: list[Any]
    codes: list[Any]
    label: str = ""
    since: int = 0
    patch: Sequence[Any] = ()

    @classmethod
    def decode(cls, body: bytes) -> Report:
        """Read a body, or raise MalformedMessage.  Further fields are ignored."""
        fields = codec.decode(body)
        kinds = [int, int, bytes, bool, bool, bool, int, bool, bool, bool, list, int, int, list, int, int, list, list]
        kinds += [str, int, list] * (type(fields) is list and len(fields) >= len(cls._fields))
        if type(fields) is list and _are(fields[: len(kinds)], kinds):
            report = cls(*fields[: len(kinds)])
            if len(fields) > len(kinds) and type(label := fields[len(kinds)]) is str:
                report = report._replace(label=label)
            for offer in filter(None, (report.offer, report.patch[1:])):
                snapshot_transfer.from_fields(offer)
            lists = (report.divergence, [int, bytes, bytes, str, bool]), (report.shown, [int] * len(Sums._fields))
            if all(not values or _are(values, types) for values, types in lists) and all(map(_is_code, report.codes)):
                return report
        raise MalformedMessage("a malformed report")


def _are(values: list[Any], kinds: list[Any]) -> bool:
    return [*map(type, values)] == kinds and all(-1 <= each < LIMIT for each in values if type(each) is int)


def _is_code(item: Any) -> bool:
    return type(item) is list and _are(item[1:], [int, bytes]) and type(item[0]) in (int, str)


class Heard(NamedTuple):
    """A report, the process and the data directory that sent it, and the term and the time in which it arrived."""

    report: Report
    nonce: int
    directory_id: bytes | None
    term: int
    at: int


class Reports:
    """Only the loop's thread uses it.

    Attributes:
        heard: the last report of each member.
        number: that of this replica's last one.
        answered: the number of the last question that each member has answered.
        leaving: the process of each witness that has announced its stop, which is all that a witness reports.
        codes: the last known code of each other member, after a logical time that is at least the commit index at which
            it reported.  Members pass them on and keep the latest, so two leaders do not yield to each other.
    """

    def __init__(
        self,
        context: Context,
        verifier: Verifier,
        store: Snapshots,
        compaction: Compaction,
        donor: Donor,
        divergences: Divergences,
    ) -> None:
        self.heard: dict[Id, Heard] = {}
        self.answered: dict[Id, int] = {}
        self.leaving: dict[Id, int] = {}
        self.codes: dict[Id, tuple[int, bytes]] = {}
        self.number = 0
        self._context, self._raft, self._verifier = context, context.raft, verifier
        self._store, self._compaction, self._donor, self._divergences = store, compaction, donor, divergences

    def others(self) -> list[Id]:
        """Return the other members that have a state machine."""
        configuration = self._raft.configuration
        return [id for id in configuration.members() if id != self._raft.id and id not in configuration.witnesses]

    def current(self, since: int = 0) -> dict[Id, Report]:
        """Return their reports that arrived in this term, and not before `since`."""
        found = ((id, self.heard[id]) for id in self.others() if id in self.heard)
        return {id: each.report for id, each in found if each.term == self._raft.term and each.at >= since}

    def ask(self, members: Iterable[Id], wanted: int = 0, since: int = 0) -> None:
        """Send a question."""
        for id in members:
            self._send(id, 0, wanted, since)

    def receive(self, source: Id, nonce: int, directory_id: bytes | None, body: bytes) -> None:
        """Take a REPORT, and answer it if it is a question.  Raises MalformedMessage."""
        raft, report, before = self._raft, Report.decode(body), self.heard.get(source)
        others = self.others()
        if source in raft.configuration.witnesses and report.is_cautious:
            if self._verifier.code.id != STABLE:
                self.leaving[source] = nonce
            if self._verifier.code.id == STABLE or self._verifier.is_settled():
                self._send(source, report.number, 0)
        if source not in others or (before and before.nonce == nonce and before.report.number >= report.number):
            return
        report = report._replace(code=self._verifier.identity.read(report.code, report.label).id)
        for id in self.heard.keys() - others:
            del self.heard[id], self.answered[id]
        self.heard[source] = Heard(report, nonce, directory_id, raft.term, raft.now)
        self.answered[source] = report.answers if 0 < report.answers <= self.number else self.answered.get(source, 0)
        self._learn_codes(source, report, others)
        if not report.divergence:
            self._divergences.known.pop(source, None)
        elif raft.role == LEADER:
            self._divergences.add(Divergence(source, *report.divergence))
        patch, proven = [], self._verifier.proven()
        if report.since > 0:
            patch = self._donor.ask(source, report.since, report.wanted, proven, self._can_save(proven))
        elif 0 < report.wanted <= proven:
            self._compaction.want(report.wanted)
        if not report.answers:
            self._send(source, report.number, 0, patch=patch)

    def _learn_codes(self, source: Id, report: Report, others: list[Id]) -> None:
        time, code = self.codes.get(source, (0, report.code))
        told = source, max(self._raft.commit, min(time + (code != report.code), LIMIT - 1)), report.code
        known = sorted([*self._plain_codes(), *report.codes], key=lambda each: each[1:])
        self.codes = {id: (time, code) for id, time, code in (*known, told) if id in others}

    def _plain_codes(self) -> list[Any]:
        return [[id, *each] for id, each in self.codes.items()]

    def _can_save(self, proven: int) -> bool:
        return self._verifier.needed is None and self._compaction.can_make(proven)

    def _send(self, target: Id, answers: int, wanted: int, since: int = 0, patch: Sequence[Any] = ()) -> None:
        verifier, standing, own = self._verifier, self._context.standing, self._divergences.own
        proven, snapshot = verifier.proven(), self._store.current
        if snapshot is not None and snapshot.index > proven:
            snapshot = None
        self.number += 1
        report = Report(
            number=self.number,
            answers=answers,
            code=verifier.code.plain()[0],
            is_cautious=verifier.is_cautious() or verifier.is_leaving,
            is_wary=bool(verifier.wary_until),
            is_unordered=verifier.is_unordered,
            proven=proven,
            accepts=bool(self._context.settings.accept_changed_outcomes),
            may_lead=standing.may_lead and not (standing.has(Status.STOPPING) or standing.has(Status.HELD)),
            is_stranded=standing.has(Status.DIVERGED),
            divergence=[] if own is None else [own.index, own.digest, own.expected, own.cause, own.is_edit],
            last=self._raft.log.last_index,
            revoked=min(verifier.seals.grant.end, verifier.seals.scanned),
            shown=[*(verifier.shown() or ())],
            available=proven if self._can_save(proven) else 0 if snapshot is None else snapshot.index,
            wanted=wanted,
            offer=[] if snapshot is None else [*snapshot_transfer.fields_of(snapshot)],
            codes=self._plain_codes(),
            label=verifier.code.plain()[1],
            since=since,
            patch=[*patch],
        )
        self._context.send(target, REPORT, codec.encode([*report] if since or patch else [*report[:-2]]))
