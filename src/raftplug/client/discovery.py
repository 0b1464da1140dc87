"""Finds the cluster that serves a group, in the records of the transport's directory.

A record may be old, and without a cluster key any process that reaches the transport can write one.  So a client stays
with the founded cluster that it saw first, and chooses between two only if one has taken the place of the other.
It follows a recovery, and returns to the original cluster if the recovered node is then refused.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import permutations
from typing import Any, Final

from raftplug._base.ids import NO_CLUSTER, Id, listed
from raftplug._base.settings import DEFAULT_ELECTION_TIMEOUT_MS
from raftplug.identity.lineage import is_copy, restored_mark, split_ids
from raftplug.identity.rivalry import REPLACEMENTS, Ground, prevails
from raftplug.wire.cluster_key import Key, other_key
from raftplug.wire.description import other_name
from raftplug.wire.directory_record import NodeRecord, is_authentic, read_record

_DEAD_MS: Final = 30_000
"""A cluster whose newest record is so much older than another cluster's does not run any more."""
_RENEWED_MS: Final = 5_000
"""A node whose record is so much older than another node's has stopped renewing it."""

_Cluster = tuple[bytes, bytes]  # `NodeRecord.names` and `NodeRecord.cluster_id`.

_Judged = tuple[Any, NodeRecord | None, bool]  # A record, parsed if it is valid, and whether one of the keys signed it.


class Discovery:
    """The cluster that serves a group, as far as a client knows it.

    Args:
        group: the group's name.
        keys: of the cluster; records that none of them signed are ignored.
        name: clusters that have another name are ignored, too; empty accepts any.

    Attributes:
        names: digest of the names to which messages are addressed, 16 bytes; NO_CLUSTER until a cluster is found.
        cluster_id: the cluster's id, 16 bytes; empty until a node knows it.
        nodes: the last record of each node of the cluster.
        conflict: why requests must be refused, or None.
        gone: why the cluster may never answer, or None.
        has_answered: whether the cluster has served a request of this client, whose loop sets it.
    """

    def __init__(self, group: str, keys: Sequence[Key], name: str = "") -> None:
        self.names = NO_CLUSTER
        self.cluster_id = b""
        self.nodes: dict[Id, NodeRecord] = {}
        self.conflict: str | None = None
        self.gone: str | None = None
        self.has_answered = False
        self._group = group
        self._keys = keys
        self._name = name
        self._judged: list[_Judged] = []  # The directory at the last look …
        self._has_found = False  # … and whether it had records of this cluster.
        self._times: dict[tuple[bytes, Id], float] = {}  # Of each record, when this cluster last renewed one.
        self._seen: dict[tuple[_Cluster, Id], float] = {}  # Of each record, at the last choice.

    def update(self, directory: Iterable[Any], is_complete: Callable[[], bool]) -> bool:
        """Read the directory.

        Args:
            directory: its records.
            is_complete: whether it holds the records of all nodes that run.

        Returns: whether it has records of the client's cluster.  If not, `nodes` stays: the directory may be lost while
        the nodes still run.
        """
        before, has_found = self._judged, self._has_found
        if self._judge(directory) == before and has_found:
            return True  # The usual case: all is as it was.
        self._has_found = False
        clusters: dict[_Cluster, dict[Id, NodeRecord]] = {}
        has_strangers = False
        for _, node, is_ours in self._judged:
            if node is not None and not is_ours:
                has_strangers = True
            elif node is not None:
                clusters.setdefault((node.names, node.cluster_id), {})[node.id] = node
        replaced = _recoveries(clusters)
        clusters = {key: nodes for key, nodes in clusters.items() if not key[1] or key[1] not in replaced}
        self.conflict = self.gone = None
        others = self._drop_other_names(clusters)
        if (has_strangers or others) and not clusters:
            # Nodes with another key ignore every request, so waiting does not help.
            text = other_name(self._group, others, self._name) if others else other_key(self._group, self._keys)
            if self.names == NO_CLUSTER and is_complete():
                self.conflict = text
            else:
                self.gone = text
            return False
        if successor := replaced.get(self.cluster_id) or self._serving_original(clusters, before):
            self.names, self.cluster_id = successor
            self.has_answered = False
        if not self.cluster_id:
            self._choose(clusters)
        found = clusters.get((self.names, self.cluster_id))
        is_outlived = self._is_outlived(clusters, found != self.nodes)
        if found and self.conflict is None:
            self.nodes, self._has_found = found, True
        if is_outlived or (clusters and not self._has_found):
            self.gone = "the cluster that this client knew is gone, and another serves the group: open a new client"
        return self._has_found

    def _serving_original(
        self, clusters: Mapping[_Cluster, Mapping[Id, NodeRecord]], before: Sequence[_Judged]
    ) -> _Cluster | None:
        """Return the cluster from which this client's was recovered, if it goes on and the client may return to it.

        After an outage of the transport, a recovered node may announce itself before the nodes that will refuse it.
        `clusters` are those that no record replaces, and `before` is the directory at the last look.
        """
        copy = [*clusters.get((self.names, self.cluster_id), self.nodes).values()]
        ancestors = {id for node in copy for id in split_ids(node.replaces)}
        known = [node for _, node, _ in before]
        for (names, cluster_id), nodes in clusters.items():
            original = [*nodes.values()]
            # A killed node's record goes on claiming a leader, so only a new record counts.
            if cluster_id not in ancestors or not any(node.claim.is_led and node not in known for node in original):
                continue
            # The caller relies on the answers of a rightful copy, even if that is down, or an operator has dropped it.
            is_rightful = prevails(copy, original) or prevails(original, copy) in (Ground.ORDER, Ground.NAME)
            if not (self.has_answered and is_rightful):
                return names, cluster_id
        return None

    def _is_outlived(self, clusters: Mapping[_Cluster, Mapping[Id, NodeRecord]], is_renewed: bool) -> bool:
        """Whether only another cluster renews its records; old ones stay for long.  No two clocks are compared."""
        times = {(id, node.id): node.when_ms for (_, id), nodes in clusters.items() for node in nodes.values() if id}
        self._times = times if is_renewed else {key: self._times.get(key, each) for key, each in times.items()}
        return any(each - self._times[key] > _RENEWED_MS for key, each in times.items())

    def _drop_other_names(self, clusters: dict[_Cluster, dict[Id, NodeRecord]]) -> set[str]:
        """Take out the clusters that have another name than this client expects, and return those names."""
        others: set[str] = set()
        for key, nodes in list(clusters.items()):
            names = {name for node in nodes.values() for name in node.cluster_names}
            if self._name and names and self._name not in names and not (key[1] and key[1] == self.cluster_id):
                others |= names
                del clusters[key]
        return others

    def may_stand_in(self, other: Discovery, has_epoch: bool) -> bool:
        """Whether another client's cluster takes this one's place by a restore or recovery, or by its undoing.

        A copy under another name does not, nor a cluster that was founded anew and so has no epoch.
        """
        ours, theirs = ({name for node in each.nodes.values() for name in node.cluster_names} for each in (self, other))
        ancestors = b"".join(node.replaces for node in self.nodes.values())
        is_ancestor = other.cluster_id in ancestors or restored_mark(other.cluster_id)[:10] in ancestors
        return bool(other.cluster_id and (ours == theirs or ours & theirs) and (has_epoch or is_ancestor))

    def patience_ms(self, own_ms: int, leader: Id | None) -> int:
        """Return when an answer is late: after the nodes' election timeout, unless the client has set its own.

        Only the leader's counts, or else the shortest, so that one follower with a long timeout slows no client.
        """
        if own_ms != DEFAULT_ELECTION_TIMEOUT_MS:
            return own_ms
        nodes = list(self.nodes.values()) if leader is None else [self.nodes[leader]]
        return max(own_ms, min(node.election_timeout_ms for node in nodes))

    def negotiates(self, id: Id) -> bool:
        """Whether a node's release exchanges protocol versions, as those after 0.1.0 do."""
        records = [record for record, node, is_ours in self._judged if is_ours and node and node.id == id]
        return any(record.get("version", "0.1.0") != "0.1.0" for record in records)

    def empty_nodes(self) -> set[Id]:
        """The nodes that run at this founded cluster's address on a directory that has never been part of it."""
        nodes = [node for _, node, is_ours in self._judged if is_ours and node and node.names == self.names]
        last = max((node.when_ms for node in nodes), default=0.0)
        new = {node.id for node in nodes if not node.cluster_id and last - node.when_ms <= _RENEWED_MS}
        return new.difference(self.nodes) if self.cluster_id else set()

    def _judge(self, directory: Iterable[Any]) -> list[_Judged]:
        """Parse and verify the records; most are the same as at the last look, and in the same place."""
        before, self._judged = self._judged, []
        for place, record in enumerate(directory):
            if place < len(before) and (before[place][0] is record or before[place][0] == record):
                self._judged.append(before[place])
            else:
                node = read_record(record, self._group)
                self._judged.append((record, node, node is not None and is_authentic(record, self._keys)))
        return self._judged

    def _choose(self, clusters: Mapping[_Cluster, Mapping[Id, NodeRecord]]) -> None:
        """Choose the only cluster that runs, or set `conflict`."""
        newest = {key: max(node.when_ms for node in nodes.values()) for key, nodes in clusters.items()}
        last = max(newest.values(), default=0.0)
        # One that renews a record runs, however far ahead another node's clock is.
        times = {(key, node.id): node.when_ms for key, nodes in clusters.items() for node in nodes.values()}
        renewed = {key for (key, id), when_ms in times.items() if when_ms > self._seen.get((key, id), when_ms)}
        self._seen = times
        alive = sorted(key for key, when_ms in newest.items() if last - when_ms <= _DEAD_MS or key in renewed)
        if self.names != NO_CLUSTER:
            # Nodes that make a claim serve nobody without a cluster id, and give way to a founded cluster that runs.
            give_way = all(node.claim.size for node in self.nodes.values())
            alive = [key for key in alive if key[0] == self.names or (give_way and key[1] and key in renewed)]
        # A restored cluster has no id until its first election, but its records already name the one that it replaces.
        sides = {key: [*clusters[key].values()] for key in alive}
        pairs = [(a, b) for a, b in permutations(sides, 2) if a[1] and (b[1] or is_copy(sides[b], sides[a]))]
        parents = {old for old, new in pairs if prevails(sides[new], sides[old]) in REPLACEMENTS}
        alive = [key for key in alive if key not in parents]
        # A node that knows no cluster id belongs to a founded cluster of its names, or holds no acknowledged data.
        alive = [key for key in alive if key[1]] or alive
        if len(alive) > 1 and not alive[0][1]:
            some, others = (listed(map(str, clusters[key])) for key in alive[:2])
            self.conflict = (
                f"group {self._group!r} is not founded, since {some} and {others} were started with different peers, "
                "groups or backups: start all nodes alike, and if one was restored, restore the same backup on the "
                f"others; if {alive[0][0].hex()} and {alive[1][0].hex()} are two clusters, give one of them "
                "another group= or prefix="
            )
        elif len(alive) > 1:
            one, other = (id for _, id in alive[:2])
            self.conflict = (
                f"group {self._group!r} is served by two clusters, {one.hex()} and {other.hex()}: "
                "give one of them another group= or prefix="
            )
        elif alive:
            self.names, self.cluster_id = alive[0]


def _recoveries(clusters: Mapping[_Cluster, Mapping[Id, NodeRecord]]) -> dict[bytes, _Cluster]:
    """The recovered clusters, by each id that they had before; without those that the old cluster prevails over."""
    replaced: dict[bytes, _Cluster] = {}
    for new, nodes in clusters.items():
        ids = {id for node in nodes.values() for id in split_ids(node.replaces)}
        if not any(old[1] in ids and prevails([*clusters[old].values()], [*nodes.values()]) for old in clusters):
            replaced |= dict.fromkeys(ids, new)
    return replaced
