"""What each node tells the others about its configuration, in notes that earlier releases ignore.

A node repeats its profile to each process of a peer until that acknowledges it.  Profiles are the input of `registry`.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any, Final, NamedTuple

from raftplug._base.ids import Id
from raftplug.wire.description import Decider, Description, MachineName, decode_description, texts_in

_LONGEST_PAUSE: Final = 128  # Heartbeats between two attempts.
_MOST_NODES: Final = 1_000


class Profile(NamedTuple):
    """The configuration of a node, and what its data directory holds.

    Attributes:
        cluster: the name that the node was given.
        founds: whether it has `bootstrap`.
        services: the URLs that it serves.
        machines: the machine of each group that it was given, and has not stopped.
        waiting: those of the groups that it has neither founded nor any entry of.
        stored: the groups that exist according to its directory, also if they are not started.
        committed: the decider and the list, as far as it knows them to be committed and `stored` does not imply them.
        newest: the newest decider that it knows or has on its disk, committed or not.
        voters: the texts of that group's voters, according to its disk.
        holders: the encoded members of its first groups.
    """

    cluster: str
    founds: bool
    services: list[str]
    machines: Mapping[str, MachineName]
    waiting: Collection[str]
    stored: Collection[str]
    committed: Description = Description()
    newest: Decider = Decider()
    voters: Collection[str] = ()
    holders: Mapping[str, bytes] = {}

    def plain(self) -> list[Any]:
        by_machine: dict[MachineName, list[str]] = {}
        for group, machine in self.machines.items():
            by_machine.setdefault(machine, []).append(group)
        machines = [[machine.plain(), groups] for machine, groups in by_machine.items()]
        unstored = [group for group in self.machines if group not in self.stored]
        unstarted = sorted(group for group in self.stored if group not in self.machines)
        more = [self.committed.encode(), list(self.newest), sorted(self.voters), dict(self.holders)]
        return [self.cluster, self.founds, self.services, machines, sorted(self.waiting), unstored, unstarted, *more]

    @classmethod
    def from_plain(cls, data: object) -> Profile | None:
        """The inverse of `plain`; None if the data is invalid."""
        match data:
            case [str(cluster), bool(founds), services, list(rows), waiting, unstored, unstarted, *more]:
                machines: dict[str, MachineName] = {}
                for row in rows:
                    if isinstance(row, list) and len(row) == 2 and (machine := MachineName.from_plain(row[0])):
                        machines |= dict.fromkeys(texts_in(row[1]), machine)
                stored = {*machines, *texts_in(unstarted)}.difference(texts_in(unstored))
                first = cluster, founds, texts_in(services), machines, set(texts_in(waiting)), stored
                match more:
                    case [bytes(committed), newest, voters, dict(holders), *_]:
                        holders = {
                            name: each for name, each in holders.items() if (type(name), type(each)) == (str, bytes)
                        }
                        known = decode_description(committed), Decider.from_plain(newest)
                        return cls(*first, *known, texts_in(voters), holders)
                return cls(*first)
        return None


class Profiles:
    """Exchanges profiles.  Only the thread that has the loop uses it.

    Args:
        id: of this node.
        nonce_of: the nonce of the process that was last heard under an id; 0 if there was none.
        send: queues a note for a node.
    """

    def __init__(self, id: Id, nonce_of: Callable[[Id], int], send: Callable[[Id, list[Any]], None]) -> None:
        self._id, self._nonce_of, self._send = id, nonce_of, send
        self._known: dict[Id, tuple[int, int, Profile]] = {}  # Nonce, number and profile.
        self._number = 0
        self._told: dict[Id, tuple[int, int, int]] = {}  # Nonce, number, and heartbeats since; -1 once acknowledged.

    def of(self, id: Id) -> Profile | None:
        """The profile of a node's latest process, if it has sent one."""
        known = self._known.get(id)
        return known[2] if known is not None and known[0] == self._nonce_of(id) else None

    def all(self) -> list[Profile]:
        """The profiles of this node and its peers."""
        return [profile for id in self._known if (profile := self.of(id)) is not None]

    def set_own(self, profile: Profile) -> bool:
        """Replace this node's profile.  Returns whether that changes it."""
        if profile == self.of(self._id):
            return False
        self._number += 1
        self._known[self._id] = self._nonce_of(self._id), self._number, profile
        return True

    def tell(self, reachable: Iterable[Id], *, unheard: bool = False) -> None:
        """Once a heartbeat: send the own profile where that is due; with `unheard`, also as the first contact."""
        for id in reachable:
            nonce = self._nonce_of(id)
            told = self._told.get(id, (0, 0, 0))
            waited = told[2] if told[:2] == (nonce, self._number) else 0
            if (nonce or unheard) and waited >= 0:
                self._told[id] = nonce, self._number, waited + 1
                if waited in (0, 4, 16, 64) or not waited % _LONGEST_PAUSE:
                    self._send(id, ["profile", self._number, self._known[self._id][2].plain()])

    def receive(self, source: Id, note: object) -> bool:
        """Take a note of a node; an invalid or unknown one is ignored.  Returns whether it has a new profile."""
        nonce = self._nonce_of(source)
        match note:
            case ["profiled", int(own), self._number] if own == self._nonce_of(self._id) and source in self._told:
                self._told[source] = nonce, self._number, -1
            case ["profile", int(number), data] if source != self._id:
                self._send(source, ["profiled", nonce, number])
                known = self._known.get(source)
                is_new = known is None or known[0] != nonce or known[1] < number
                if is_new and (profile := Profile.from_plain(data)) and (known or len(self._known) < _MOST_NODES):
                    self._known[source] = nonce, number, profile
                    return True
        return False
