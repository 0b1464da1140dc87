"""The version at which a group applies: the lowest that the state machines of all members have.

The leader asks the members for theirs, once a second while its own is above the group's.  Once all have a higher one,
its next TICK entry says so, and every replica applies what follows at that version.  It never goes back: a member with
an older state machine stops there, and says which version it needs.
"""

from struct import Struct
from typing import Final

from raftplug._base.constants import LEADER, MACHINE_VERSION, NEVER
from raftplug._base.ids import Id
from raftplug._base.protocol import HAS_SEALS
from raftplug.core import _cy as cython
from raftplug.errors import MalformedMessage

if not cython.compiled:
    from raftplug.core import Raft
    from raftplug.replica.apply.applier import Applier
    from raftplug.replica.environment import Context, Send
    from raftplug.replica.leader.upgrades import Upgrades

_VERSION: Final = Struct("<I")
_EVERY_US: Final = 1_000_000


@cython.final
@cython.cclass
@cython.infer_types(True)
class Versions:
    """Asks the members for the versions of their state machines, and answers.  The loop's thread calls all of it.

    Args:
        context: see `Context`.
        applier: the state machine.
        upgrades: knows the members' protocol versions.

    Attributes:
        is_held: whether the version must stay, because this node's machine may be the wrong one for the log.
    """

    is_held: bool = cython.declare(cython.bint, visibility="public")
    _raft: Raft
    _send: Send
    _upgrades: Upgrades
    _applier: Applier
    _own: cython.longlong
    _known: dict[Id, int]
    _term: cython.longlong
    _ask_at: cython.longlong

    def __init__(self, context: Context, applier: Applier, upgrades: Upgrades) -> None:
        self._raft = context.raft
        self._send = context.send
        self._upgrades = upgrades
        self._applier = applier
        self._own = applier.abilities.version
        self.is_held = False
        self._known = {}
        self._term = 0
        self._ask_at = 0

    @cython.ccall
    def agreed(self) -> cython.longlong:
        """The highest version that every member has, as far as they have answered in this term."""
        if self.is_held or self._applier.failed_migration is not None:
            return 0
        if self._own <= self._applier.sessions.tick.version:
            return self._own
        if self._applier.abilities.tracks and self._awaits_rules():
            return 0  # A migration before them would follow the earlier ones.
        known = self._known if self._term == self._raft.term else {}
        return min([self._own] + [known.get(member, 0) for member in self._others()])

    def _awaits_rules(self) -> bool:
        """Whether the group is about to get seals, or later rules for classes."""
        if not self._applier.is_sealed:
            return not self._upgrades.is_missing(HAS_SEALS)
        return self._applier.sessions.protocol.version < self._upgrades.common_rules()

    def notes(self) -> list[str]:
        """The members that keep the group at an older version, for the leader's `status`."""
        if self.deadline() == NEVER or self._term != self._raft.term:
            return []
        older = [member for member in self._others() if 0 < self._known.get(member, 0) < self._own]
        shown = self._applier.abilities.shown_version
        own = shown(self._own)
        return [f"{each} has state machine version {shown(self._known[each])}, this node {own}" for each in older]

    def offer(self, leader: Id | None) -> None:
        """Tell a new leader this member's version, if that is above the group's: it may have asked too early."""
        if leader is not None and leader != self._raft.id and self._own > self._applier.sessions.tick.version:
            self.receive(leader, b"")

    @cython.ccall
    def turn(self) -> None:
        """Ask, if it is due."""
        raft = self._raft
        if raft.now < self.deadline():
            return
        if self._term != raft.term:
            self._term, self._known = raft.term, {}
        self._ask_at = raft.now + _EVERY_US
        for member in self._others():
            if self._known.get(member, 0) < self._own:
                self._send(member, MACHINE_VERSION, b"")

    @cython.ccall
    def deadline(self) -> cython.longlong:
        """When the members are asked next: µs."""
        if self._raft.role != LEADER or self._own <= self._applier.sessions.tick.version:
            return NEVER
        return self._ask_at if self._term == self._raft.term else 0

    def receive(self, source: Id, body: bytes) -> None:
        """Take the question of a leader, or the answer of a member.

        Raises:
            MalformedMessage: it is neither.
        """
        if not body:
            self._send(source, MACHINE_VERSION, _VERSION.pack(self._own))
        elif len(body) == _VERSION.size:
            (self._known[source],) = _VERSION.unpack(body)
        else:
            raise MalformedMessage("the version of a state machine with a wrong length")

    def _others(self) -> list[Id]:
        configuration = self._raft.configuration
        return [
            each for each in configuration.members() if each != self._raft.id and each not in configuration.witnesses
        ]
