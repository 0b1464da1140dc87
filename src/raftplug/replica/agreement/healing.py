"""Copy: a replica that differs replaces its state by another member's proven one, and keeps its log.

Keyed objects copy only a *patch* of the rows that changed since a state that has matched a seal, unless that may not
suffice: see `_find_base`.

While other code leads, each new entry may make it differ again.  So repeated copies are further and further apart,
unless a read or the leader waits for this replica.
"""

from __future__ import annotations

import logging
from array import array
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from raftplug._base.constants import LEADER, NEVER, SEAL
from raftplug._base.ids import Id
from raftplug._base.statuses import Status
from raftplug._machine.failures import stops
from raftplug._machine.fingerprint import Code
from raftplug._util.foreign import described
from raftplug.errors import Diverged, MachineFailed
from raftplug.replica.agreement.divergences import Divergence, Divergences
from raftplug.replica.agreement.reports import Reports
from raftplug.replica.agreement.verifier import Verifier
from raftplug.replica.apply.replay import Replay
from raftplug.replica.environment import Context
from raftplug.replica.snapshots.compaction import Compaction
from raftplug.replica.snapshots.donor import has_skip
from raftplug.replica.snapshots.install import Installer
from raftplug.storage import snapshot_transfer
from raftplug.storage.snapshot_format import Reader

if TYPE_CHECKING:
    from raftplug.core import Applier

_logger = logging.getLogger("raftplug")
PATIENCE_TIMEOUTS: Final = 4
"""Election timeouts after which a replica says that no member helps it."""
_DOUBLINGS: Final = 6  # Of the pause between two copies, from a heartbeat on.
_PAUSE_SHARE: Final = 4  # The pause also has so many times the duration of a copy.


class Healing:
    """Only the loop's thread uses it, except for `load`.

    Args:
        has_readers: whether reads wait for this replica's state.

    Attributes:
        due: when `turn` is, µs.
    """

    def __init__(
        self,
        context: Context,
        applier: Applier,
        verifier: Verifier,
        reports: Reports,
        installer: Installer,
        compaction: Compaction,
        replay: Replay,
        divergences: Divergences,
        has_readers: Callable[[], bool],
    ) -> None:
        self.due = NEVER
        self._is_hopeless = False
        self._context, self._raft, self._applier = context, context.raft, applier
        self._verifier, self._reports, self._installer, self._has_readers = verifier, reports, installer, has_readers
        self._heartbeat_us = 1000 * context.settings.heartbeat_ms
        self._election_us = 1000 * context.settings.election_timeout_ms
        self._began: int | None = None  # Of the present search and its copy.
        self._hoped_at = self._ask_at = self._ended_at = self._took_us = self._repeats = 0
        self._wanted: dict[Id, int] = {}  # Fixed for one search: a busy member's state is always newer than its offer.
        self._copied = 0  # The index of the last copy; the next one must be newer.
        self._divergences, self._compaction, self._record = divergences, compaction, replay.record
        self._sure = self._since = 0  # The state was right at the first index; a patch starts at the second, unless 0.
        self._is_patched, self._size = False, 0  # Whether the last load was that of a patch, and its bytes.
        self._refused: tuple[Code, MachineFailed] | None = None  # The author of the last snapshot, if it did not load.

    @property
    def is_stranded(self) -> bool:
        """Whether this replica differs, and finds no state that it can copy."""
        return self._is_hopeless or self._context.standing.has(Status.UNLOADED)

    def load(self, reader: Reader) -> bool:
        """As `Applier.load`.  A member that cannot load other code's state goes on without one: its vote is needed.

        Returns False, and changes nothing, for a patch that lacks a row which only this replica may have changed.
        """
        self._is_patched = self._installer.loading is not None and self._installer.loading.is_patch
        self._size = reader.snapshot.size
        if self._is_patched and not self._applier.machine.patches.fits(self._sure, reader.stream()):
            self._since = 0
            return False
        try:
            self._applier.load(reader)
            self._refused = None
        except MachineFailed as error:
            is_refusal = error.__cause__ is not None and not stops(error)
            if not is_refusal or self._applier.abilities.on_disk or self._context.settings.accept_changed_outcomes:
                raise
            match reader.agreement:
                case [_, bytes(id), str(label), *_] if self.is_possible():
                    if (code := self._verifier.identity.read(id, label)).id == self._verifier.code.id:
                        raise
                    self._refused = code, error
                    self._applier.pass_over(reader.snapshot.index)
                case _:
                    raise
        return True

    def check_loaded(self) -> None:
        """A replica without a state differs, also after outcomes were waived."""
        if self._refused and self._verifier.needed is None and self._context.standing.has(Status.UNLOADED):
            (code, error), index = self._refused, self._verifier.trail.last
            cause = f"this code cannot load the state at entry {index} ({described(error.__cause__ or error)})"
            self._divergences.add(Divergence(self._raft.id, index, b"", b"", cause, is_edit=True))
            self._verifier.differ(index + 1, index + 1, code)

    def is_possible(self) -> bool:
        """Whether a copy could ever be made."""
        return self._applier.abilities.snapshots and bool(self._reports.others())

    def loaded(self, index: int) -> None:
        """The state was replaced by a snapshot."""
        need = f"group {self._context.group}: {self._raft.id} needs the code {self._refused and self._refused[0].label}"
        self._context.standing.change(Status.UNLOADED, self._refused is not None, lambda: Diverged(need))
        if self._began is not None:
            text = "group %s: this replica has copied the state at entry %d, as %s (%d bytes)"
            form = "changed rows" if self._is_patched else "a whole"
            if self._refused is None:
                _logger.info(text, self._context.group, index, form, self._size)
            now = self._context.environment.clock()
            is_repeated = self._began - self._ended_at < self._pause_us() + (self._heartbeat_us << _DOUBLINGS)
            self._repeats = min(self._repeats + 1, _DOUBLINGS) if is_repeated else 0
            self._ended_at, self._took_us, self._began, self._copied = now, now - self._began, None, index
        self._is_hopeless = False

    def save(self, index: int) -> None:
        """After `loaded` and the verifier's load: no snapshot has a patched state, which reads may see from now on."""
        if self._is_patched and self._refused is None and self._verifier.is_proven:
            if index > self._record.last:
                chain = self._raft.log.checksum_at(index)
                self._record.append(index, index, chain, array("I"), self._verifier.trail.claim())
            self._compaction.want_checkpoint()
        self._is_patched = False

    def turn(self, now: int) -> None:
        """Look for a state to copy, if this replica differs."""
        self.check_loaded()
        if self._verifier.needed is None or not self.is_possible():
            self.due, self._began, self._is_hopeless = NEVER, None, self._verifier.needed is not None
            return
        self.due = now + self._heartbeat_us
        if not self._installer.is_idle():
            self._hoped_at = now
            return
        if self._began is None:
            if now < self._ended_at + self._rest_us():
                return
            self._began = self._hoped_at = self._ask_at = now
            self._wanted, self._since = {}, self._find_base()
        source = self._source(max(self._began, now - 2 * self._election_us))
        if source is not None:
            if self._is_hopeless:
                self._began = self._ask_at = now
            self._hoped_at = now
        self._is_hopeless = now - self._hoped_at >= PATIENCE_TIMEOUTS * self._election_us
        if (source is None or not self._fetch(source)) and now >= self._ask_at:
            self._ask_at = now + (self._election_us if self._is_hopeless else self._heartbeat_us // 2)
            for id in self._reports.others():
                self._reports.ask([id], *((self._wanted[id], self._since) if id == source else ()))
        self.due = max(self._ask_at, now + 1)

    def _find_base(self) -> int:
        """The index from which a patch must start; 0 if only the whole state is sure to be right."""
        verifier, log = self._verifier, self._raft.log
        if not self._applier.abilities.is_keyed or self._refused or verifier.wary_until or verifier.variation:
            return 0
        self._sure, may_change = verifier.trail.verified, self._context.core.may_change
        for index in range(self._sure + 1, verifier.trail.last + 1) if self._sure >= log.base_index else ():
            if may_change(kind := log.kind_at(index), log.payload_at(index) if kind == SEAL else b""):
                break
            self._sure = index
        try:
            found = self._applier.machine.patches.doubtful(self._sure)
        except Exception as error:  # If the file is damaged, the load of the whole state reports it.
            _logger.warning("group %s: its changed rows cannot be read: %s", self._context.group, described(error))
            return 0
        return found.low if found is not None and found.low >= verifier.seals.waived else 0

    def _pause_us(self) -> int:
        return (self._heartbeat_us << self._repeats) + _PAUSE_SHARE * self._took_us

    def _rest_us(self) -> int:
        """The time between the last copy and the next.  A leader asks only if it waits for a successor."""
        of_leader = self._reports.current(self._ended_at).get(self._raft.leader)
        if not self._copied or self._raft.role == LEADER or (of_leader is not None and not of_leader.answers):
            return 0
        return self._took_us // 2 if self._has_readers() else self._pause_us()

    def _least(self) -> int:
        """The lowest index of a snapshot that takes this replica further, and that its storage accepts."""
        verifier, applier = self._verifier, self._applier
        stored = max(applier.applied, applier.on_disk) if applier.abilities.on_disk else 0
        return max(1 + max(verifier.proven(), self._copied, stored), self._raft.snapshot_index, verifier.seals.waived)

    def _source(self, since: int) -> Id | None:
        """The leader if it can help, since its outcomes are sealed; else the member that has got furthest."""
        least = self._least()
        useful = {id: each.available for id, each in self._reports.current(since).items() if each.available >= least}
        source = max(useful, key=lambda id: (id == self._raft.leader, useful[id]), default=None)
        if source is not None and not least <= self._wanted.get(source, 0) <= useful[source]:
            self._wanted[source], self._ask_at = useful[source], 0
        return source

    def _fetch(self, source: Id) -> bool:
        heard = self._reports.heard[source]
        since, *fields = (heard.report.patch or [0]) if self._since else [0, *heard.report.offer]
        if since != self._since:
            return False
        if since and (not fields or has_skip(self._raft.log, since)):
            self._since = self._ask_at = 0
            return False
        offer = snapshot_transfer.from_fields(fields) if fields else None
        if offer is None or not self._wanted[source] <= offer.index <= self._raft.applicable():
            return False
        self._reports.heard[source] = heard._replace(report=heard.report._replace(offer=[], patch=[]))  # It may go.
        self._installer.copy(offer, source, is_patch=bool(since))
        return True
