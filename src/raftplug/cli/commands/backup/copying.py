"""Copies the groups of a cluster into one backup file or stream, at a consistent cut if that is possible."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from raftplug.base.ids import Id
from raftplug.cli import options, output
from raftplug.cli.many_groups import ManyGroups
from raftplug.errors import InvalidArgument, PermissionDenied, Unavailable

if TYPE_CHECKING:
    from raftplug.client.backup import Archive
    from raftplug.client.client import Client
    from raftplug.client.cut import ConsistentCut, Route
    from raftplug.client.groups import Placement
    from raftplug.storage.backup_format import File

_QUIET_S: Final = 3.0  # Wait this long for a leader before saying so; longer than an ordinary election.
_WITHOUT_LEADER: Final = "see `raftplug status`, or use --stale to back up from a node that is still running"
_LEAVE_OUT: Final = "to leave the group out, name the others with --group"
_FILE_ATTEMPTS: Final = 3
# How long a download waits for a node that has been replaced as the leader.  A stream cannot start over.
_FILE_PATIENCE_S: Final = 3.0
_STREAM_PATIENCE_S: Final = 30.0


class _SnapshotLost(Unavailable):
    """A snapshot of the cut can no longer be downloaded, so the backup needs a new cut."""


class Copying:
    """One run of `raftplug backup`.

    Args:
        cluster: the cluster, and the timeout.
        groups: the groups to copy.
        id: the node to copy from; if None, the leaders.
        stale: whether to work without a quorum.
        placement: the nodes of the groups, as far as the caller knows all of them.

    Attributes:
        no_cut: after `write`, why the groups are not at one consistent cut; empty if they are.
    """

    def __init__(
        self, cluster: ManyGroups, groups: list[str], id: Id | None, stale: bool, placement: Placement
    ) -> None:
        from raftplug.storage.backup_format import STALE

        self.no_cut = STALE if stale else ""
        self._cluster = cluster
        self._groups = groups
        self._id = id
        self._stale = stale
        self._placement = placement
        self._find_s = min(cluster.timeout, options.DISCOVERY_S)

    def write(self, file: File, overwrite: bool) -> list[dict[str, Any]]:
        """Write the backup, and return the description of each group."""
        from raftplug.client.backup import Archive
        from raftplug.client.cut import NoCut

        open_archive = partial(Archive, file, len(self._groups), overwrite=overwrite)
        is_file = isinstance(file, str | os.PathLike)
        attempts = _FILE_ATTEMPTS if is_file else 1
        while len(self._groups) > 1 and not self.no_cut:  # One snapshot is a consistent cut by itself.
            try:
                with open_archive() as archive:
                    return self._write_at_cut(archive, _FILE_PATIENCE_S if is_file else _STREAM_PATIENCE_S)
            except NoCut:
                self.no_cut = "not every member runs release 0.10.0 or later"
            except _SnapshotLost as error:
                if not (attempts := attempts - 1):
                    raise Unavailable(str(error)) from None
                output.note(f"starting over: {error}")
        with open_archive() as archive:
            if self.no_cut:
                archive._note_cut(b"", self.no_cut)
            return [self._write_group(archive, group) for group in self._groups]

    def _write_group(self, archive: Archive, group: str) -> dict[str, Any]:
        with self._connected(group) as client, output.progress(f"backup of {group}") as progress:
            timeout = self._cluster.timeout
            left = timeout if self._stale else _await_leader(client, group, timeout)
            return client.backup(archive, id=self._id, timeout=left, progress=progress, stale=self._stale)

    def _write_at_cut(self, archive: Archive, patience_s: float) -> list[dict[str, Any]]:
        from raftplug.client.cut import ConsistentCut

        timeout, done = self._cluster.timeout, []
        with ExitStack() as stack:
            # The clients have their own stack, so that one that is opened later still outlives the cut.
            routes = partial(self._routes, stack.enter_context(ExitStack()), {})
            clock = self._cluster.clock()
            cut = stack.enter_context(ConsistentCut(routes, self._id, clock, self._await_leader, _LEAVE_OUT))
            with _needing_the_right():
                snapshots = cut.take(timeout)
            archive._note_cut(cut.id)
            for group in self._groups:
                until, watch = clock.monotonic() + timeout, partial(_watch, cut, group, patience_s)
                with self._connected(group) as client, output.progress(f"backup of {group}") as progress:
                    try:
                        admin = client._admin()
                        done.append(admin.download(archive, *snapshots[group], timeout, progress, on_silence=watch))
                    except Unavailable as error:
                        if clock.monotonic() >= until:
                            raise
                        raise _SnapshotLost(f"group {group}: {error}") from None
        return done

    def _routes(self, stack: ExitStack, by_node: dict[tuple[bytes, str], Route]) -> dict[str, list[Route]]:
        """Return the current nodes of each group.

        Groups on the same node share one client, which `stack` closes.  `by_node` keeps the routes between calls.
        """
        from raftplug.client.cut import Route

        placement = self._placement or self._cluster.placement_of(self._groups)
        self._placement = {}  # The caller's is current only at first.
        routes = {}
        for group in self._groups:
            if group not in placement:
                raise Unavailable(f"no node of group {group!r} was found: see `raftplug groups list`")
            nodes = {(record.names, name): record.id for name, record in placement[group].items()}
            if new := nodes.keys() - by_node.keys():
                client = stack.enter_context(self._cluster.connect(group))
                with self._explained(group):
                    client.info(self._find_s)
                admin = client._admin()
                by_node |= {node: Route(nodes[node], admin) for node in new}
            routes[group] = [by_node[node] for node in nodes]
        return routes

    def _await_leader(self, group: str, timeout: float) -> None:
        with self._connected(group) as client:
            _await_leader(client, group, timeout)

    @contextmanager
    def _connected(self, group: str) -> Iterator[Client]:
        with self._cluster.connect(group) as client, self._explained(group):
            client.info(self._find_s)
            yield client

    @contextmanager
    def _explained(self, group: str) -> Iterator[None]:
        """Add the group's name and a remedy to the errors of a block."""
        with _needing_the_right():
            try:
                yield
            except (PermissionDenied, _SnapshotLost):
                raise
            except (InvalidArgument, Unavailable) as error:
                if len(self._groups) == 1:
                    raise
                raise type(error)(f"group {group}: {error}; {_LEAVE_OUT}") from None


@contextmanager
def _needing_the_right() -> Iterator[None]:
    try:
        yield
    except PermissionDenied as error:  # The error may name only the right to read, if a read was denied.
        remedy = "a backup needs the right 'backup' in each group"
        raise PermissionDenied(str(error) if remedy in str(error) else f"{error}; {remedy}") from None


def _watch(cut: ConsistentCut, group: str, patience_s: float, waited_s: float) -> None:
    """End a download whose node has been silent for `patience_s`, if the cluster has given up on that node too."""
    if waited_s >= patience_s and cut.has_lost(group):
        raise Unavailable("the node with its snapshot has stopped answering")


def _await_leader(client: Client, group: str, timeout: float) -> float:
    """Wait until the group has a leader, with a notice if that takes long.  Return what is left of the timeout."""
    until = time.monotonic() + timeout
    try:
        try:
            client.members(min(_QUIET_S, timeout))
        except Unavailable:
            if timeout <= _QUIET_S:
                raise
            output.note(f"group {group} has no leader; waiting up to {timeout:.0f} s (--timeout): {_WITHOUT_LEADER}")
            client.members(max(0.0, until - time.monotonic()))
    except Unavailable as error:
        raise type(error)(f"{error}: {_WITHOUT_LEADER}") from None
    return max(0.0, until - time.monotonic())
