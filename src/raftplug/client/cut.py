"""Takes one snapshot of each of several groups at a consistent cut, and has the nodes keep them for a backup.

An attempt pauses proposals at all leaders, and only then asks for the snapshots.  It counts only if every snapshot lies
within its group's pause.  docs/internals/cut.md explains why that check is enough.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from typing import Any, Final, NamedTuple

from raftplug.base.ids import Id
from raftplug.base.operations import Cut
from raftplug.base.protocol import TAKES_CUTS
from raftplug.client.admin import Admin
from raftplug.core import Future
from raftplug.errors import InvalidArgument, PermissionDenied, RaftplugError, Unavailable
from raftplug.runtime.threads import Clock
from raftplug.storage.interface import StoredSnapshot
from raftplug.storage.snapshot_transfer import NO_ROOM, from_fields
from raftplug.wire.cut import MAX_PAUSE_MS, Pause, Phase, Readiness, Taking

_FIRST_PAUSE_MS: Final = 250  # The limit on a pause.  It doubles after each attempt that has needed longer.
_REST_FACTOR: Final = 4  # After a failed attempt, writes run undisturbed for this many times as long as they paused.
_ANSWER_S: Final = 1.0  # After this long without a response, check whether a node has been replaced as the leader.
_SURVEY_S: Final = 3.0
_QUICK_POLL_S: Final = 0.003  # While writes may be paused.
_POLL_S: Final = 0.05
_KEEP_S: Final = 1.0


class Route(NamedTuple):
    """The way to one node: its id, and a client of any group that it runs.  The node relays a phase to its groups."""

    node: Id
    admin: Admin


class NoCut(Exception):
    """A group has a member whose release cannot take part in a cut."""


class _Spoiled(Exception):
    """An attempt has failed, but another may succeed."""


class _Survey(NamedTuple):
    """The responses to a CHECK phase.

    Attributes:
        rows: by node and group.  A node that has not responded is missing.
        leaders: the node that leads each group.  A group without a leader is missing.
        has_old_node: whether a node has not understood the request.
    """

    rows: dict[Route, dict[str, Readiness]]
    leaders: dict[str, Route]
    has_old_node: bool


class ConsistentCut:
    """A context manager for one cut.  Call `take`, and download the snapshots before the block ends.

    Args:
        find_nodes: returns the nodes of each group.  Called again whenever none of a group's known nodes leads it.
        source: the id of the node that makes all snapshots; if None, each group's leader does.
        clock: the clients' clock.
        await_leader: waits for a group that has no leader, given the time that is left in seconds.
        remedy: ends the error for a group that a node has refused to back up.

    Attributes:
        id: identifies the attempt that has succeeded.
    """

    def __init__(
        self,
        find_nodes: Callable[[], Mapping[str, Collection[Route]]],
        source: Id | None,
        clock: Clock,
        await_leader: Callable[[str, float], object],
        remedy: str,
    ) -> None:
        self.id = b""
        self._find_nodes = find_nodes
        self._nodes = find_nodes()
        self._source = source
        self._clock = clock
        self._await_leader = await_leader
        self._remedy = remedy
        self._leaders: dict[str, Route] = {}
        self._sources: dict[str, Route] = {}
        self._pause_ms = _FIRST_PAUSE_MS
        self._paused_s = 0.0
        self._until = 0.0
        self._is_over = clock.event()

    def __enter__(self) -> ConsistentCut:
        self._keeper = self._clock.start("raftplug-cut", self._keep)
        return self

    def __exit__(self, *_: object) -> None:
        self._is_over.set()
        self._keeper.join()
        for future in self._end():
            future.exception()

    def take(self, timeout: float) -> dict[str, tuple[Id, StoredSnapshot]]:
        """Return each group's snapshot, and the node that keeps it.

        Raises:
            NoCut: a member runs an earlier release.
            InvalidArgument: a group cannot be backed up from its node.
            Unavailable: no attempt has succeeded within `timeout` seconds, or a node's disk is full.
        """
        self._until = self._clock.monotonic() + timeout
        while True:
            self._paused_s = 0.0
            try:
                self._choose_nodes()
                snapshots = self._attempt()
                return {group: (route.node, snapshots[group]) for group, route in self._sources.items()}
            except _Spoiled as reason:
                self._end()
                rest_s = max(_POLL_S, _REST_FACTOR * min(self._paused_s, self._pause_ms / 1000))
                if self._left() <= rest_s:
                    raise Unavailable(f"the groups could not be copied at one cut in time: {reason}") from None
            if self._paused_s >= self._pause_ms / 1000:
                self._pause_ms = min(2 * self._pause_ms, MAX_PAUSE_MS)
            self._clock.sleep(rest_s)

    def has_lost(self, group: str) -> bool:
        """Return whether the node with this group's snapshot has fallen silent, and has been replaced as the leader."""
        return self._is_replaced(self._sources[group])

    # -- before the pause --------------------------------------------------------------------------------------------

    def _choose_nodes(self) -> None:
        """Find the leaders and the sources.  No group is paused unless all are ready."""
        survey = self._survey()
        leaderless = [group for group in self._nodes if group not in survey.leaders]
        protocols = [survey.rows[route][group].protocol for group, route in survey.leaders.items()]
        if (leaderless and survey.has_old_node) or any(each < TAKES_CUTS for each in protocols):
            raise NoCut
        if leaderless:
            self._await_leader(leaderless[0], self._left())
            raise _Spoiled(f"group {leaderless[0]} has no leader that is ready")
        sources = {group: self._source_of(group) or survey.leaders[group] for group in self._nodes}
        for group, route in sources.items():
            if (row := survey.rows.get(route, {}).get(group)) is None:
                raise _Spoiled(f"group {group}: {route.node} did not answer")
            if row.refusal:
                raise _refusal(group, row.refusal, self._remedy)
            if row.obstacle:
                raise _Spoiled(f"group {group}: {route.node} is not ready, because {row.obstacle}")
        self._leaders, self._sources = survey.leaders, sources

    def _source_of(self, group: str) -> Route | None:
        if self._source is None:
            return None
        for route in self._nodes[group]:
            if str(route.node) == str(self._source):
                return route
        raise Unavailable(f"group {group}: no node {self._source} was found")

    def _survey(self, awaited: Route | None = None) -> _Survey:
        """Ask all nodes, and wait until the leaders, the chosen source and the node `awaited` have responded."""
        groups_at: dict[Route, list[str]] = {}
        for group, routes in self._nodes.items():
            for route in routes:
                groups_at.setdefault(route, []).append(group)
        needed = {awaited, *map(self._source_of, self._nodes)} - {None}
        pending = self._send(Phase.CHECK, groups_at, _SURVEY_S)
        rows: dict[Route, dict[str, Readiness]] = {}
        leaders: dict[str, Route] = {}
        has_old_node = False
        interval_s = _QUICK_POLL_S
        while pending and (len(leaders) < len(self._nodes) or not needed.isdisjoint(pending)):
            self._clock.sleep(interval_s)
            interval_s = min(2 * interval_s, _POLL_S)
            for route in [route for route, future in pending.items() if future.done()]:
                try:
                    rows[route] = {group: Readiness(*row) for group, row in pending.pop(route).result().items()}
                except PermissionDenied:
                    raise
                except RaftplugError as error:
                    has_old_node |= isinstance(error, InvalidArgument)
                    continue
                for group, row in rows[route].items():
                    if row.term > (rows[leaders[group]][group].term if group in leaders else 0):
                        leaders[group] = route
        if len(leaders) < len(self._nodes):
            self._add_new_nodes()  # The leader may be a node that has started since the backup began.
        return _Survey(rows, leaders, has_old_node)

    def _add_new_nodes(self) -> None:
        with suppress(Unavailable):  # The next survey tries again.
            found = self._find_nodes()
            self._nodes = {group: [*dict.fromkeys([*known, *found[group]])] for group, known in self._nodes.items()}

    def _is_replaced(self, route: Route) -> bool:
        survey = self._survey(route)
        led = [group for group, leader in self._leaders.items() if leader == route]
        return route not in survey.rows and any(group in survey.leaders for group in led)

    # -- one attempt -------------------------------------------------------------------------------------------------

    def _attempt(self) -> dict[str, StoredSnapshot]:
        self.id = os.urandom(16)
        began = self._clock.monotonic()
        try:
            pauses = self._pause()
            # No TAKE is sent before all groups have paused.  That order is what makes the cut consistent.
            captured = self._poll(lambda taking: taking.is_captured, _QUICK_POLL_S, began + self._pause_ms / 1000)
        finally:
            self._paused_s = self._clock.monotonic() - began
        if len(captured) < len(self._sources):
            # The pauses have run out.  That spoils the attempt only if a snapshot includes later entries.
            self._poll(lambda taking: taking.is_captured, _POLL_S)
        ends = self._ask(Phase.RESUME, self._leaders)
        takings = self._poll(lambda taking: taking.fields is not None, _POLL_S)
        snapshots = {group: from_fields(taking.fields) for group, taking in takings.items()}
        for group, snapshot in snapshots.items():
            # A node that has forgotten the cut may have begun a second pause, if the request arrived twice.
            pause = Pause(*ends[group]) if ends.get(group) else None
            if pause is None or pause._replace(ended_after=0) != pauses[group]._replace(ended_after=0):
                raise _Spoiled(f"the leader of group {group} has restarted, or has forgotten this backup")
            if not pause.covers(snapshot.term, snapshot.index):
                raise _Spoiled(f"group {group} took new writes, or changed its leader, before its snapshot began")
        return snapshots

    def _pause(self) -> dict[str, Pause]:
        rows: dict[str, Any] = {}
        for route, future in self._send(Phase.PAUSE, _by_node(self._leaders), self._pause_ms / 1000).items():
            try:
                rows |= future.result()
            except Unavailable:
                raise _Spoiled(f"{route.node} did not answer") from None
        for group in self._leaders:
            if rows.get(group) is None:
                raise _Spoiled(f"group {group} has changed its leader")
        return {group: Pause(*row) for group, row in rows.items()}

    def _poll(self, is_done: Callable[[Taking], bool], interval_s: float, until: float = 0.0) -> dict[str, Taking]:
        """Repeat the TAKE phase until `is_done` holds for every group, or until the time `until` if that is given."""
        done: dict[str, Taking] = {}
        check_at = self._clock.monotonic() + _ANSWER_S
        while True:
            waiting = {group: route for group, route in self._sources.items() if group not in done}
            for group, row in self._ask(Phase.TAKE, waiting).items():
                if isinstance(row, str):
                    raise _refusal(group, row, self._remedy)
                if is_done(taking := Taking(*row)):
                    done[group] = taking
            if len(done) == len(self._sources) or 0 < until <= self._clock.monotonic():
                return done
            if not self._left():
                group = next(group for group in waiting if group not in done)
                raise _Spoiled(f"group {group}: {waiting[group].node} did not make a snapshot")
            if self._clock.monotonic() >= check_at:
                self._check_leaders(self._sources.keys() - done.keys())
                check_at = self._clock.monotonic() + _ANSWER_S
            self._clock.sleep(interval_s)

    def _check_leaders(self, groups: Collection[str]) -> None:
        """Give up if any of these groups has a new leader: one that is cut off still responds, but never finishes."""
        leaders = self._survey().leaders
        for group in groups:
            if leaders.get(group, self._leaders[group]) != self._leaders[group]:
                raise _Spoiled(f"group {group} has changed its leader")

    def _ask(self, phase: Phase, nodes: Mapping[str, Route]) -> dict[str, Any]:
        """Return each group's row.  A node may be slow, so wait for it as long as no other node leads in its place."""
        rows: dict[str, Any] = {}
        for route, future in self._send(phase, _by_node(nodes), self._left()).items():
            while True:
                try:
                    rows |= future.result(_ANSWER_S)
                    break
                except Unavailable:
                    raise _Spoiled(f"{route.node} did not answer") from None
                except TimeoutError:
                    if self._is_replaced(route):
                        raise _Spoiled(f"{route.node} has stopped answering") from None
        if missing := nodes.keys() - rows.keys():
            raise _Spoiled(f"{nodes[min(missing)].node} no longer runs group {min(missing)}")
        return rows

    def _send(self, phase: Phase, groups_at: Mapping[Route, list[str]], timeout: float) -> dict[Route, Future[Any]]:
        return {
            route: route.admin.ask_node(route.node, Cut(self.id, phase.value, groups, self._pause_ms), timeout)
            for route, groups in groups_at.items()
        }

    def _keep(self) -> None:
        """Renew the nodes' leases.  This needs a thread, since the caller may block for long on a slow file or pipe."""
        while not self._is_over.wait(_KEEP_S):
            with suppress(RaftplugError):
                self._send(Phase.KEEP, self._involved(), _KEEP_S)

    def _end(self) -> list[Future[Any]]:
        """Ask the nodes to forget the attempt.  If the request is lost, they do that once the lease has expired."""
        futures = self._send(Phase.END, self._involved(), _ANSWER_S)
        self._leaders, self._sources = {}, {}
        return list(futures.values())

    def _involved(self) -> dict[Route, list[str]]:
        groups_at = _by_node(self._leaders)
        for route, groups in _by_node(self._sources).items():
            groups_at[route] = sorted({*groups, *groups_at.get(route, ())})
        return groups_at

    def _left(self) -> float:
        return max(0.0, self._until - self._clock.monotonic())


def _by_node(nodes: Mapping[str, Route]) -> dict[Route, list[str]]:
    groups_at: dict[Route, list[str]] = {}
    for group, route in nodes.items():
        groups_at.setdefault(route, []).append(group)
    return groups_at


def _refusal(group: str, text: str, remedy: str) -> RaftplugError:
    if text.startswith(NO_ROOM):
        return Unavailable(f"group {group}: {text}; free space there, or choose another node; {remedy}")
    return InvalidArgument(f"group {group}: {text}; {remedy}")
