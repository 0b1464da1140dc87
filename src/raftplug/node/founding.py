"""The start of a node: whether its data directory is reopened, may found a cluster, or joins one.

A node reads the transport's directory before it announces itself.  A record outlives a killed process, so a node counts
as running only once it renews its record; only a start that conflicts with a record waits for that.  `joining` guards
the founding from then on.
"""

from __future__ import annotations

import contextlib
import logging
import os
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Final

from raftplug import codec
from raftplug import core as chosen_core
from raftplug._util import threads
from raftplug._util.threads import REAL, Clock
from raftplug.errors import InvalidArgument, TransportError, Unavailable, WrongDirectory
from raftplug.ids import NO_CLUSTER, Id, as_known, listed, names_digest
from raftplug.node.announcements import interval_us
from raftplug.node.joining import admits, id_in_use, other_cluster
from raftplug.node.records import believed, carriers
from raftplug.storage.disk import DirectoryStorage, is_new
from raftplug.storage.interface import Identity, Storage
from raftplug.storage.place import is_in_place, was_in_use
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

    def __init__(self, cluster: Cluster, groups: Collection[str], keys: Sequence[Key], clock: Clock) -> None:
        self._cluster, self._groups, self._keys, self._clock = cluster, groups, keys, clock
        trust(cluster, keys)

    def _looks(self, seconds: float) -> Iterator[float]:
        began = self._clock.monotonic()
        while (passed := self._clock.monotonic() - began) < seconds:
            yield passed
            self._cluster.wait(_LOOK_S)
            self._clock.sleep(min(passed / 10, _LOOK_S))  # `wait` returns at once while a message is unread.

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

    def arrives(self, is_wanted: Callable[[NodeRecord], bool]) -> bool:
        """Whether a running node, whose record the transport has lost, announces itself again."""
        looks = self._looks(interval_us(len(self._groups)) / 1e6 + _LATE_S)
        return any(is_wanted(node) for _ in looks for node in self.nodes())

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
    name: str = ""
    clock: Clock = REAL
    _is_surveyed: bool = False
    _joins: bool = False  # The new directory belongs to a cluster that was found.

    def __post_init__(self) -> None:
        if len(set(self.peers)) != len(self.peers):
            raise InvalidArgument("peers= has a duplicate id")
        if self.bootstrap and self.id not in self.peers and not (self.auto_join and self.peers):
            raise InvalidArgument(
                f"{self.id!r} itself is missing in peers=: list all initial members, the same on every node"
            )
        for peer in self.peers if self.id not in self.peers else ():
            if str(peer) != str(self.id) and str(peer).casefold() == str(self.id).casefold():
                _logger.warning("%s joins as a further member, beside %s in peers=: case matters", self.id, peer)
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
        with self._survey(given, connect) as survey:
            names = self._choose(survey)
        self._is_surveyed = True
        return DirectoryStorage(path, self.id, cluster=names, bootstrap=True, begin=False)

    @contextlib.contextmanager
    def _survey(self, given: Cluster | None, connect: Callable[[Id, bytes], Cluster]) -> Iterator[_Survey]:
        # As a client: under its own id the node would take the messages of a running member with that id.
        cluster = given or connect("~" + os.urandom(8).hex(), NO_CLUSTER)
        try:
            yield _Survey(cluster, self.groups, self.keys, self.clock)
        finally:
            if cluster is not given:
                cluster.close()

    def revise(self, storage: Storage, connect: Callable[[Id, bytes], Cluster]) -> None:
        """Choose the cluster of a directory without entries again, and make its groups join that.  Raises as `open`."""
        self._joins = False
        with contextlib.suppress(ClusterNotFound), self._survey(None, connect) as survey:
            names = self._choose(survey)
            if self._joins:
                storage.forget_founders(list(self.groups), codec.encode(chosen_core.Configuration(()).plain()))
                storage.identity = replace(storage.identity, names_digest=names)
                storage.commit([], storage.heard)
                _logger.info("%s: the cluster runs at another address than this node has guessed; it joins it", self.id)

    def _choose(self, survey: _Survey) -> bytes:
        """The digest of the names of a new directory's cluster."""
        if not survey.read():
            raise ClusterNotFound("the nodes' records could not be read, so the cluster may exist already")
        if self.bootstrap and self.id in self.peers:
            names = self._found(survey)
        else:
            names, self._joins = self._find(survey), True
        members = self._admitting(survey, names)
        if (
            members
            and self.peers
            and not self.name
            and not {str(node.id) for node in members} & {*map(str, self.peers)}
        ):
            text = "%s joins a cluster that has none of its peers (it has %s): set cluster= to keep environments apart"
            _logger.warning(text, self.id, listed(str(node.id) for node in members))
        if any(survey.running([node for node in survey.nodes() if node.names == names and node.id == self.id])):
            raise id_in_use(self.id)
        return names

    def _admitting(self, survey: _Survey, names: bytes) -> list[NodeRecord]:
        """The nodes of the cluster at this address.  Raises WrongDirectory if it runs, and has another name."""
        nodes = [node for node in survey.nodes() if node.names == names and node.cluster_id]
        if nodes and not admits(nodes, self.name) and any(survey.running(nodes)):
            raise other_cluster(next(iter(self.groups)), nodes, self.name)
        return nodes

    def _found(self, survey: _Survey) -> bytes:
        """The own names, or those of the cluster to join instead."""
        names = names_digest(",".join(sorted(self.groups)), self.peers)
        founded = [node for node in survey.nodes() if node.cluster_id]
        # `Joining` handles a cluster of the same names, unless this node could elect itself.
        rivals = [node for node in founded if node.names != names or (len(self.peers) == 1 and node.id != self.id)]
        for node in survey.running(rivals):
            if not self.auto_join:
                self._admitting(survey, node.names)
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

    def check_used(
        self, storage: Storage, path: str | None, given: Cluster | None, connect: Callable[[Id, bytes], Cluster]
    ) -> None:
        """Compare a used directory with the nodes that run, before its own inbox is opened.  See `open`."""
        if self._is_surveyed:
            return
        # Opening the node's own transport tells whether an error matters.
        with contextlib.suppress(TransportError), self._survey(given, connect) as survey:
            survey.read()  # A restart does not depend on it.
            self._check_copy(survey, storage.identity, path)
            self._check_rivals(survey, storage)

    def _check_copy(self, survey: _Survey, identity: Identity, path: str | None) -> None:
        """Refuse the directory if another process runs under its id.  A restart in place waits for nothing."""
        twins = [node for node in survey.nodes() if _is_twin(node, identity)]
        if path is None or is_in_place(path):  # Its lock proves that its own earlier processes have ended.
            runs = any(survey.running([node for node in twins if node.nonce not in identity.past]))
        elif twins:
            runs = any(survey.running(twins))
        else:
            runs = was_in_use(path) and survey.arrives(lambda node: _is_twin(node, identity))
        if runs:
            raise _copy_of_running(identity)

    def _check_rivals(self, survey: _Survey, storage: Storage) -> None:
        """Refuse a used directory if another cluster serves its groups, and no other node of its own is announced."""
        identity = storage.identity
        if (self.auto_join or self.join) and not any(map(storage.has_entries, storage.groups())):
            return  # It has nothing to lose: see `Joining.revise`.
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
        if self.bootstrap and carried and carried.isdisjoint(self.groups):
            raise WrongDirectory(f"the data directory has none of the given groups; it has: {listed(carried)}")
        # A group that is added to a cluster gets its first members from that cluster: see `group_list`.
        founds = self.bootstrap and self.id in self.peers and not self._joins and not carried
        first = chosen_core.Configuration(tuple(peers if founds else ()))
        if new:
            storage.create_all(new, codec.encode(first.plain()))
        for group in self.groups if peers and not self.join else ():
            stored = chosen_core.Configuration.from_plain(codec.decode(storage.configuration(group)))
            if stored.voters and set(peers) != set(stored.members()):
                text = "peers= differs from the stored membership %s of group %s, which takes precedence"
                _logger.warning(text, stored.members(), group)

    def check_added(self, carried: Collection[str], is_listed: Callable[[str], bool]) -> None:
        """Refuse a group that the directory did not carry, unless a flag or the cluster's list allows it."""
        if self.bootstrap or self.join or self.auto_join:
            return
        for group in self.groups:
            if group not in carried and not is_listed(group):
                raise InvalidArgument(
                    f"the data directory has no group {group!r}; its groups are: {listed(carried)}; to add one, give "
                    f"bootstrap=True and peers=, or run `raftplug groups add {group}` first"
                )

    def check_first(self, storage: Storage) -> None:
        """Refuse to start without the group that must fix the cluster's id."""
        needed = first_group(storage)
        if storage.identity.cluster_id == NO_CLUSTER and needed not in self.groups and storage.has_entries(needed):
            raise InvalidArgument(
                f"the data directory has the group {needed!r}, which the new cluster needs for its first election: "
                "start the nodes with it, or restore only the groups that you want"
            )

    def _what(self) -> str:
        first = next(iter(self.groups))
        return f"group {first!r}" if len(self.groups) == 1 else f"any of the groups {listed(self.groups)}"

    def _served_by(self, node: NodeRecord) -> WrongDirectory:
        return WrongDirectory(
            f"a running cluster, with node {node.id}, already serves {self._what()}: to join it, start with "
            "auto_join=True on a new data directory; to run a second cluster, use another prefix="
        )


def first_group(storage: Storage) -> str:
    """The group whose leader fixes the cluster's id: the first by name of those that the cluster is founded with."""
    groups = storage.groups()
    founded = (group for group in groups if codec.decode(storage.configuration(group))[0])
    return next(founded, groups[0] if groups else "")


def _is_twin(node: NodeRecord, identity: Identity) -> bool:
    """Whether a record is that of another process with this node's id, in the same cluster."""
    return (node.names, node.id) == (identity.names_digest, identity.node) and node.nonce != identity.nonce


def _copy_of_running(identity: Identity) -> WrongDirectory:
    return WrongDirectory(
        f"node {identity.node} is running, and this data directory is a copy of its own, or an older one: to clone a "
        "cluster, restore a backup with another Redis or prefix=; to move the node, stop it before you copy its files"
    )
