"""The start of a node: gathers the inputs of `decide` before the node announces itself, and opens its storage."""

from __future__ import annotations

import contextlib
import logging
import os
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from raftplug import codec
from raftplug import core as chosen_core
from raftplug._base.ids import NO_CLUSTER, Id, as_known, listed
from raftplug._util import threads
from raftplug._util.threads import Clock
from raftplug.errors import InvalidArgument, TransportError, WrongDirectory
from raftplug.identity.decision import decide
from raftplug.identity.facts import Arrival, Declared, Disk, Place, Stage
from raftplug.identity.observer import LATE_US, Observer
from raftplug.identity.verdicts import Found, Join, Refuse, Restart, Wait
from raftplug.node.registry.announcements import interval_us
from raftplug.node.start.residence import Residence
from raftplug.storage.disk import DirectoryStorage, is_new
from raftplug.storage.interface import Identity, PeerIncarnation, Storage
from raftplug.storage.place import ended_here, is_in_place, was_in_use
from raftplug.transport.cluster import Cluster, trust
from raftplug.wire.cluster_key import Key
from raftplug.wire.directory_record import Claim, NodeRecord, Tenure

_logger = logging.getLogger("raftplug")
_FIND_S: Final = 5.0  # The longest search of the directory.
_PARTIAL_S: Final = 0.3  # A long directory calls itself incomplete for seconds after it was read.
_WATCH_S: Final = 25.0  # Two announcements of the slowest node.
_LOOK_S: Final = 0.02


class ClusterNotFound(TransportError):
    """A new data directory must join a cluster that does not answer yet.  Nothing was written."""

    may_pass = True


def looks(cluster: Cluster, clock: Clock, seconds: float = _WATCH_S) -> Iterator[float]:
    """Keep a transport going without a loop, for at most `seconds`; yields the seconds that have passed."""
    began = clock.monotonic()
    while (passed := clock.monotonic() - began) < seconds:
        yield passed
        cluster.wait(_LOOK_S)
        clock.sleep(min(passed / 10, _LOOK_S))  # `wait` returns at once while a message is unread.


@dataclass(slots=True)
class Founding:
    """Opens the storage of a node, and creates its groups."""

    declared: Declared
    keys: Sequence[Key]
    clock: Clock
    given: Cluster | None  # The node's transport, if it is open already.
    connect: Callable[[Id, bytes], Cluster]  # Opens a transport under an id and a digest of names.
    verdict: Restart | Found | Join = Restart()  # noqa: RUF009
    blind_s: float = 0.0  # How long a rival with this node's id may run unseen, since its own record hides that one's.
    past: Collection[int] = ()  # See `Disk`.

    def __post_init__(self) -> None:
        warn_of_case(self.declared)

    def open(self, path: str) -> Storage:
        """Open the data directory; nothing is written there before `begin`."""
        declared, id, self.verdict = self.declared, self.declared.id, Restart()
        if not (declared.bootstrap or declared.join or declared.auto_join):
            return DirectoryStorage(path, id, begin=False, is_quick=True)
        if not is_new(path):
            with contextlib.suppress(WrongDirectory):
                return DirectoryStorage(path, id, begin=False, is_quick=True)
            DirectoryStorage(path, id, bootstrap=True, begin=False).close()  # Raises unless it holds no group.
        self.verdict, nodes = self._decide(Disk(Stage.NEW, NodeRecord(NO_CLUSTER, b"", b"", id, None, 0, -1)))
        assert not isinstance(self.verdict, Restart)
        members = {str(node.id) for node in nodes if node.cluster_id and node.names == self.verdict.names}
        if members and declared.peers and not declared.name and members.isdisjoint(map(str, declared.peers)):
            text = "%s joins a cluster that has none of its peers (it has %s): set cluster= to keep environments apart"
            _logger.warning(text, id, listed(members))
        return DirectoryStorage(path, id, cluster=self.verdict.names, bootstrap=True, begin=False)

    def check_used(self, storage: Storage, path: str | None, residence: Residence) -> None:
        """Compare a used directory with the nodes that run, before its own inbox is opened."""
        id = storage.identity.cluster_id
        stage = Stage.USED if id != NO_CLUSTER or any(map(storage.has_entries, storage.groups())) else Stage.BLANK
        takes_over = self.declared.take_over and stage is Stage.USED
        residence.load(id, self.declared.name, takes_over, is_copy=bool(storage.identity.replaced))
        if not isinstance(self.verdict, Restart):
            return
        claim = Claim(peers=self.declared.peers_digest())
        own = own_record(storage.identity, [self.declared.name], storage.heard, claim, residence.tenure)
        own = own._replace(is_starting=True)
        place = Place.SAME
        if path is not None and not is_in_place(path):
            place = Place.MOVED_IN_USE if was_in_use(path) else Place.MOVED
        self.past = storage.identity.past if path is None else ended_here(path, storage.identity.past)
        disk = Disk(
            stage, own, place, self.past, arrival=residence.arrival, away=residence.away, is_barred=residence.is_barred
        )
        try:
            self.verdict, nodes = self._decide(disk, lambda: residence.bar(id))
            if takes_over:
                residence.outbid(nodes)
            if takes_over or any(node.id == own.id and node.cluster_id != own.cluster_id for node in nodes):
                self.blind_s = (interval_us(len(self.declared.groups)) + LATE_US) / 1e6
        except TransportError:  # For a plain restart, opening the node's own transport tells whether it matters.
            if disk.is_barred or disk.away or disk.arrival is not Arrival.HOME:
                raise

    def _decide(
        self, disk: Disk, bar: Callable[[], None] = lambda: None
    ) -> tuple[Restart | Found | Join, Collection[NodeRecord]]:
        """The first verdict that needs no further announcement, and the records behind it.  `bar` stores a refusal."""
        # As a client: under its own id the node would take the messages of a running member with that id.
        cluster = self.given or self.connect("~" + os.urandom(8).hex(), NO_CLUSTER)
        with contextlib.nullcontext() if self.given else contextlib.closing(cluster):
            trust(cluster, self.keys)
            if not self._read(cluster) and disk.stage is Stage.NEW:
                raise ClusterNotFound("the nodes' records could not be read, so the cluster may exist already")
            observer = Observer(self.declared.groups, self.keys, disk.own.nonce, interval_us)
            for passed in looks(cluster, self.clock):
                observed = observer.read(cluster.directory(), int(passed * 1e6), self.clock.wall_ms())
                verdict = decide(disk, self.declared, observed)
                if not (isinstance(verdict, Wait) and verdict.is_brief):
                    break
        if isinstance(verdict, Refuse) and verdict.lasts:
            bar()
        if isinstance(verdict, Wait | Refuse):
            raise (verdict.error if isinstance(verdict, Refuse) else ClusterNotFound)(verdict.reason)
        return verdict, observed.nodes

    def _read(self, cluster: Cluster) -> bool:
        """Wait until the directory is read; returns whether it is."""
        for passed in looks(cluster, self.clock, _FIND_S):
            has_records = bool(cluster.directory())
            if cluster.directory_is_complete() or (has_records and passed > _PARTIAL_S):
                return True
            if not has_records and cluster.problems():
                threads.start("raftplug-probe", lambda: None).join()  # Raises if the reason is the limit of threads.
                cluster.examine_server()  # Raises the reason, if the server is unusable.
        return False

    def create_groups(self, storage: Storage) -> None:
        """Write the bootstrap configuration of each group that the storage lacks; the others keep theirs."""
        known = [storage.identity.node, *(each.node for each in storage.heard)]  # 1 and "1": the stored form wins.
        peers = [as_known(peer, known) for peer in self.declared.peers]
        carried = set(storage.groups())
        new = [group for group in self.declared.groups if group not in carried]
        if self.declared.bootstrap and carried and carried.isdisjoint(self.declared.groups):
            raise WrongDirectory(f"the data directory has none of the given groups; it has: {listed(carried)}")
        # A group that is added to a cluster gets its first members from that cluster: see `group_list`.
        founds = self.declared.bootstrap and not isinstance(self.verdict, Join) and not carried
        first = chosen_core.Configuration(tuple(peers if founds and self.declared.id in self.declared.peers else ()))
        if new:
            storage.create_all(new, codec.encode(first.plain()))
        for group in self.declared.groups if peers and not self.declared.join else ():
            stored = chosen_core.Configuration.from_plain(codec.decode(storage.configuration(group)))
            if stored.voters and set(peers) != set(stored.members()):
                text = (
                    "peers= differs from the stored membership %s of group %s, which takes precedence; "
                    "this is harmless after a change of members or a restore"
                )
                _logger.warning(text, stored.members(), group)

    def check_added(self, carried: Collection[str], is_listed: Callable[[str], bool]) -> None:
        """Refuse a group that the directory did not carry, unless a flag or the cluster's list allows it."""
        if self.declared.bootstrap or self.declared.join or self.declared.auto_join:
            return
        for group in self.declared.groups:
            if group not in carried and not is_listed(group):
                raise InvalidArgument(
                    f"the data directory has no group {group!r}; its groups are: {listed(carried)}; to add one, give "
                    f"bootstrap=True and peers=, or run `raftplug groups add {group}` first"
                )

    def check_first(self, storage: Storage) -> None:
        """Refuse to start without the group that must fix the cluster's id."""
        needed = first_group(storage)
        if (
            storage.identity.cluster_id == NO_CLUSTER
            and needed not in self.declared.groups
            and storage.has_entries(needed)
        ):
            raise InvalidArgument(
                f"the data directory has the group {needed!r}, which the new cluster needs for its first election: "
                "start the nodes with it, or restore only the groups that you want"
            )


def warn_of_case(declared: Declared) -> None:
    """Warn if the node's id differs from a peer's only in case."""
    id, peers = declared.id, declared.peers
    for peer in peers if id not in peers else ():
        if str(peer) != str(id) and str(peer).casefold() == str(id).casefold():
            _logger.warning("%s joins as a further member, beside %s in peers=: case matters", id, peer)


def first_group(storage: Storage) -> str:
    """The group whose leader fixes the cluster's id: the first by name of those that the cluster is founded with."""
    groups = storage.groups()
    founded = (group for group in groups if codec.decode(storage.configuration(group))[0])
    return next(founded, groups[0] if groups else "")


def own_record(
    identity: Identity, names: Sequence[str], heard: Sequence[PeerIncarnation], claim: Claim, tenure: Tenure
) -> NodeRecord:
    """A node as the others would read its record."""
    claim = claim._replace(since_ms=tenure.since_ms, size=len({identity.node, *(each.node for each in heard)}))
    id, named = b"" if identity.cluster_id == NO_CLUSTER else identity.cluster_id, tuple(filter(None, names))
    return NodeRecord(
        identity.names_digest, id, identity.replaced, identity.node, None, 0, identity.nonce, named, claim, tenure
    )
