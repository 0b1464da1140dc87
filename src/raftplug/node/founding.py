"""The start of a node: whether its data directory is reopened, may found a cluster, or joins one.

A node reads the transport's directory before it announces itself.  A record outlives a killed process, so a node counts
as running only once it renews its record; only a start that conflicts with a record waits for that.  `joining` guards
the founding from then on.
"""

from __future__ import annotations

import contextlib
import logging
import os
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from raftplug import codec
from raftplug import core as chosen_core
from raftplug._util import threads
from raftplug.errors import InvalidArgument, TransportError, Unavailable, WrongDirectory
from raftplug.ids import NO_CLUSTER, Id, as_known, listed, names_digest
from raftplug.node.announcements import interval_us
from raftplug.node.joining import id_in_use
from raftplug.node.records import believed, carriers
from raftplug.storage.disk import DirectoryStorage, is_new
from raftplug.storage.interface import Storage
from raftplug.transport.cluster import Cluster, trust
from raftplug.wire.cluster_key import Key, other_key
from raftplug.wire.directory_record import NodeRecord

_logger = logging.getLogger("raftplug")
_FIND_S: Final = 5.0  # The longest search of the directory.
_PARTIAL_S: Final = 0.3  # A long directory calls itself incomplete for seconds after it was read.
_LATE_S: Final = 1.5  # A renewed record may take so long to be seen.
_LOOK_S: Final = 0.02


class ClusterNotFound(TransportError):
    """A new data directory must join a cluster that does not answer yet.  Nothing was written."""

    may_pass = True


class _Survey:
    """The nodes in the directory that carry any of the groups."""

    def __init__(self, cluster: Cluster, groups: Collection[str], keys: Sequence[Key]) -> None:
        self._cluster, self._groups, self._keys = cluster, groups, keys
        trust(cluster, keys)

    def _looks(self, seconds: float) -> Iterator[float]:
        began = time.monotonic()
        while (passed := time.monotonic() - began) < seconds:
            yield passed
            self._cluster.wait(_LOOK_S)
            time.sleep(min(passed / 10, _LOOK_S))  # `wait` returns at once while a message is unread.

    def read(self) -> bool:
        """Wait until the directory is read; returns whether it is."""
        for passed in self._looks(_FIND_S):
            has_records = bool(self._cluster.directory())
            if self._cluster.directory_is_complete() or (has_records and passed > _PARTIAL_S):
                return True
            if not has_records and self._cluster.problems():
                threads.start("raftplug-probe", lambda: None).join()  # Raises if the reason is the limit of threads.
                self._cluster.examine_server()  # Raises the reason, if the server is unusable.
        return False

    def nodes(self) -> list[NodeRecord]:
        return list(believed(self._cluster.directory(), self._groups, self._keys))

    def await_nodes(self) -> list[NodeRecord]:
        return next((nodes for _ in self._looks(_FIND_S) if (nodes := self.nodes())), [])

    def has_strangers(self) -> bool:
        return any(carriers(self._cluster.directory(), self._groups))

    def running(self, suspects: Sequence[NodeRecord]) -> Iterator[NodeRecord]:
        """The new record of each of these nodes, as soon as it renews it."""
        left = {(node.names, node.id): node.when_ms for node in suspects}
        groups = max(map(len, believed(self._cluster.directory(), self._groups, self._keys).values()), default=0)
        for _ in self._looks(interval_us(groups) / 1e6 + _LATE_S):
            for node in self.nodes():
                if left.get((node.names, node.id), node.when_ms) != node.when_ms:
                    del left[node.names, node.id]
                    yield node
            if not left:
                return


@dataclass(kw_only=True, slots=True)
class Founding:
    """Opens the storage of a node, and creates its groups.  The attributes are the arguments of `Node`.

    Raises:
        InvalidArgument: they contradict each other.
    """

    id: Id
    peers: Sequence[Id]
    groups: Collection[str]
    keys: Sequence[Key]
    bootstrap: bool
    join: bool
    auto_join: bool
    _is_surveyed: bool = False
    _joins: bool = False  # The new directory belongs to a cluster that was found.

    def __post_init__(self) -> None:
        if len(set(self.peers)) != len(self.peers):
            raise InvalidArgument("peers= has a duplicate id")
        if self.bootstrap and self.id not in self.peers and not (self.auto_join and self.peers):
            raise InvalidArgument(
                f"{self.id!r} itself is missing in peers=: list all initial members, the same on every node"
            )
        if self.bootstrap and self.join:
            raise InvalidArgument("give bootstrap=True to found a cluster, or join=True to become a member of one")

    def open(self, path: str, given: Cluster | None, connect: Callable[[Id, bytes], Cluster]) -> Storage:
        """Open the data directory; nothing is written there before `begin`.

        Args:
            path: of the directory.
            given: the node's transport, if it is open already.
            connect: opens a transport under an id and a digest of names.
        """
        self._is_surveyed = self._joins = False
        if not (self.bootstrap or self.join or self.auto_join):
            return DirectoryStorage(path, self.id, begin=False)
        if not is_new(path):
            with contextlib.suppress(WrongDirectory):
                return DirectoryStorage(path, self.id, begin=False)
            DirectoryStorage(path, self.id, bootstrap=True, begin=False).close()  # Raises unless it holds no group.
        # As a client: under its own id the node would take the messages of a running member with that id.
        cluster = given or connect("~" + os.urandom(8).hex(), NO_CLUSTER)
        try:
            names = self._choose(_Survey(cluster, self.groups, self.keys))
        finally:
            if cluster is not given:
                cluster.close()
        self._is_surveyed = True
        return DirectoryStorage(path, self.id, cluster=names, bootstrap=True, begin=False)

    def _choose(self, survey: _Survey) -> bytes:
        """The digest of the names of a new directory's cluster."""
        if not survey.read():
            raise ClusterNotFound("the nodes' records could not be read, so the cluster may exist already")
        if self.bootstrap and self.id in self.peers:
            names = self._found(survey)
        else:
            names, self._joins = self._find(survey), True
        if any(survey.running([node for node in survey.nodes() if node.names == names and node.id == self.id])):
            raise id_in_use(self.id)
        return names

    def _found(self, survey: _Survey) -> bytes:
        """The own names, or those of the cluster to join instead."""
        names = names_digest(",".join(sorted(self.groups)), self.peers)
        founded = [node for node in survey.nodes() if node.cluster_id]
        # `Joining` handles a cluster of the same names, unless this node could elect itself.
        rivals = [node for node in founded if node.names != names or (len(self.peers) == 1 and node.id != self.id)]
        for node in survey.running(rivals):
            if not self.auto_join:
                raise self._served_by(node)
            self._joins = True
            return self._find(survey)
        silent = [node for node in rivals if node.id != self.id and (node.names == names or node.id in self.peers)]
        if silent and not any(node.names == names and node not in rivals and node.id != self.id for node in founded):
            raise ClusterNotFound(
                f"{self._what()} exists already on {listed(str(node.id) for node in silent)}, which does not answer: "
                "start it; to found a new cluster, use another prefix=, or wait until its record has expired"
            )
        return names

    def _find(self, survey: _Survey) -> bytes:
        """The names of the one cluster that serves the groups."""
        nodes = survey.await_nodes()
        nodes = [node for node in nodes if node.cluster_id] or nodes
        found = {node.names for node in nodes}
        if len(found) > 1:
            found = {node.names for node in survey.running(nodes)} or found
        if len(found) > 1:
            raise InvalidArgument(f"{self._what()} is served by two clusters: give one of them another prefix=")
        if found:
            return found.pop()
        if survey.has_strangers():
            raise Unavailable(other_key(next(iter(self.groups)), self.keys))
        text = f"no node of {self._what()} was found to join: is one running, with this prefix= and group=?"
        raise ClusterNotFound(text) if self.auto_join else Unavailable(text)

    def check_rivals(self, storage: Storage, cluster: Cluster) -> None:
        """Refuse a used directory if another cluster serves its groups, and no other node of its own is announced."""
        if self._is_surveyed:
            return
        survey, identity = _Survey(cluster, self.groups, self.keys), storage.identity
        survey.read()  # A restart does not depend on it.
        founded = [node for node in survey.nodes() if node.cluster_id and node.cluster_id not in identity.replaced]
        own = [node for node in founded if node.names == identity.names_digest]
        own = [node for node in own if identity.cluster_id in (NO_CLUSTER, node.cluster_id)]
        if not any(node.id != identity.node for node in own):
            for node in survey.running([node for node in founded if node not in own]):
                if node.cluster_id:
                    raise self._served_by(node)

    def create_groups(self, storage: Storage) -> None:
        """Write the bootstrap configuration of each group that the storage lacks; the others keep theirs."""
        known = [storage.identity.node, *(each.node for each in storage.heard)]  # 1 and "1": the stored form wins.
        peers = [as_known(peer, known) for peer in self.peers]
        carried = set(storage.groups())
        new = [group for group in self.groups if group not in carried]
        if new and not (self.bootstrap or self.join or self.auto_join):
            raise InvalidArgument(
                f"the data directory has no group {new[0]!r}; its groups are: {listed(carried)}; to found another one, "
                "give bootstrap=True and peers=, the same on every node"
            )
        if self.bootstrap and carried and carried.isdisjoint(self.groups):
            raise WrongDirectory(f"the data directory is in use already, for other groups: {listed(carried)}")
        founds = self.bootstrap and self.id in self.peers and not self._joins
        first = chosen_core.Configuration(tuple(peers if founds else ()))
        if new:
            storage.create_all(new, codec.encode(first.plain()))
        left = carried.difference(self.groups)
        if left:
            _logger.warning("the data directory has groups that were not given, and are not started: %s", listed(left))
        for group in self.groups if peers and not self.join else ():
            stored = chosen_core.Configuration.from_plain(codec.decode(storage.configuration(group)))
            if stored.voters and set(peers) != set(stored.members()):
                text = "peers= differs from the stored membership %s of group %s, which takes precedence"
                _logger.warning(text, stored.members(), group)

    def _what(self) -> str:
        first = next(iter(self.groups))
        return f"group {first!r}" if len(self.groups) == 1 else f"any of the groups {listed(self.groups)}"

    def _served_by(self, node: NodeRecord) -> WrongDirectory:
        return WrongDirectory(
            f"a running cluster, with node {node.id}, already serves {self._what()}: to join it, start with "
            "auto_join=True on a new data directory; to run a second cluster, use another prefix="
        )
