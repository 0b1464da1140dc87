"""Which frames are accepted: of each data directory, those of its latest incarnation.

An incarnation is one opening of a directory.  Its boot counter orders it, its nonce identifies it.  A node stores the
latest incarnation that it heard of each other node.  A directory that was restored from a backup, or copied, may lack
entries that the original acknowledged.  Its boot counter is below the one that was heard, or is the same with another
nonce; after enough starts it is above, but the directory then does not contain the nonce that was heard.  So a new
incarnation is accepted once it has listed the nonces of its predecessors: in its first frame to each node, and on
request.

Clients have no directory and count no boots.  When a node forgets the client that was silent longest, it raises a
floor: from then on it accepts an unknown client only with a boot number above those of all forgotten clients, and sends
it the number to use.  So a recorded frame of a forgotten client is refused.  A new client seldom needs to be told: it
starts from `renewal.first_boot`.

Within an incarnation, `admission` drops the frames that were delivered before.
"""

from __future__ import annotations

import struct
from collections import OrderedDict, deque
from collections.abc import Callable, Iterable
from functools import partial
from typing import NamedTuple

from raftplug._base.constants import DISPLACED, GREETING, INCARNATIONS, INCARNATIONS_WANTED, LIMIT, RENEW
from raftplug._base.ids import Id, incarnation
from raftplug.errors import MalformedMessage
from raftplug.storage.interface import Identity, PeerIncarnation
from raftplug.wire.frames import Frame
from raftplug.wire.renewal import BOOTS_AHEAD, RENEWAL

_CLIENTS_REMEMBERED = 10_000
_NODES_REMEMBERED = 1_000  # Also on the disk.
_LISTED = 100  # The most predecessors in the first frame to a node.
_BOOT = struct.Struct("<Q")

ABOUT_INCARNATIONS = frozenset({DISPLACED, INCARNATIONS_WANTED, INCARNATIONS, GREETING, RENEW})
"""Item kinds accepted from any incarnation: their content cannot become false, or the request has no effect."""


class Verdict(NamedTuple):
    """Whether to accept a frame, and the item to answer it with, if any.

    Args:
        believed: whether to accept it.
        reason: for the log and `status`, why it is refused; None if no operator needs to know.
        kind, body: of the answer; kind 0 is none.
    """

    believed: bool
    reason: str | None = None
    kind: int = 0
    body: bytes = b""


_BELIEVED = Verdict(True)


class Incarnations:
    """The latest incarnation of each node and client that was heard.

    Args:
        heard: the stored ones.
    """

    def __init__(self, heard: Iterable[PeerIncarnation]) -> None:
        self._floor = -1
        """The highest boot number of a forgotten client; that of an unknown client must be above it."""
        self.unkept = False
        """Whether an incarnation was heard that the disk does not have yet."""
        # By id and directory: boot and nonce, least recently heard first.  Clients are not stored.
        self._nodes: OrderedDict[tuple[Id, bytes], tuple[int, int]] = OrderedDict()
        self._clients: OrderedDict[tuple[Id, bytes], tuple[int, int]] = OrderedDict()
        for node, directory_id, boot, nonce in heard:
            self._nodes[node, directory_id] = (boot, nonce)
        self._predecessors: deque[tuple[bytes, int, int]] = deque(maxlen=_LISTED)
        self.forgotten: tuple[Id, bytes] | None = None
        """The id and directory that were evicted for the last accepted frame: those that were silent longest."""

    def refresher(self, sender: tuple[Id, bytes]) -> Callable[[], None]:
        """A function that marks this id and directory as heard just now; valid until they are `forgotten`."""
        return partial((self._clients if sender in self._clients else self._nodes).move_to_end, sender)

    def directory_of(self, id: Id) -> bytes | None:
        """The data directory that was heard last under a node's id."""
        return next((directory_id for node, directory_id in reversed(self._nodes) if node == id), None)

    def is_of_predecessor(self, frame: Frame) -> bool:
        """Whether the frame is of an incarnation that was accepted and then succeeded, as after any restart."""
        return (frame.directory_id, frame.boot, frame.nonce) in self._predecessors

    def judge(self, frame: Frame, is_client: bool) -> Verdict:
        """Accept the incarnation that sent a frame, and remember it, or refuse it.

        Raises:
            MalformedMessage: its list of predecessors is damaged.
        """
        known, sender = self._clients if is_client else self._nodes, (frame.source, frame.directory_id)
        last = known.get(sender)
        boot, nonce = last or (0, frame.nonce)
        verdict = _BELIEVED
        if is_client and last is None and not self._floor < frame.boot <= self._floor + BOOTS_AHEAD:
            return Verdict(False, None, RENEW, RENEWAL.pack(frame.nonce, min(self._floor + 1, LIMIT - 1)))
        if is_client and frame.boot < boot:
            return Verdict(False)  # Sent before a RENEW.
        if not is_client and (frame.boot, frame.nonce) != (boot, nonce):
            if sender in known:
                verdict = self._judge_incarnation(frame, boot, nonce)
            if verdict.believed:
                self.unkept = True
                self._predecessors.append((frame.directory_id, boot, nonce))
        if verdict.believed:
            known[sender] = (frame.boot, frame.nonce)
            known.move_to_end(sender)
            self.forgotten = None
            if len(known) > (_CLIENTS_REMEMBERED if is_client else _NODES_REMEMBERED):
                self.forgotten, (boot, _) = known.popitem(last=False)
                if is_client:
                    self._floor = max(self._floor, boot)
        elif not may_answer(frame.items):
            return verdict._replace(kind=0)
        return verdict

    def take_unkept(self) -> list[PeerIncarnation]:
        """`incarnations`, for a commit that begins now."""
        self.unkept = False
        return self.incarnations()

    def incarnations(self) -> list[PeerIncarnation]:
        """The nodes' latest incarnations, for the disk."""
        return [PeerIncarnation(*sender, boot, nonce) for sender, (boot, nonce) in self._nodes.items()]

    @staticmethod
    def _judge_incarnation(frame: Frame, boot: int, nonce: int) -> Verdict:
        """Whether to accept another incarnation than the latest one, which has this `boot` and `nonce`."""
        told = _nonce_told(frame, boot) if frame.boot > boot else -1
        if told == nonce:
            # The earlier process may still run, if its directory was copied: it learns that it was displaced.
            return Verdict(True, None, DISPLACED, incarnation(frame.directory_id, nonce))
        if told is None:
            return Verdict(
                False, None, INCARNATIONS_WANTED, incarnation(frame.directory_id, frame.nonce) + _BOOT.pack(boot)
            )
        # The sender learns that it was displaced.  If this is an old frame, the present process ignores the item.
        reason = f"a frame of an older or copied data directory of {frame.source!r}"
        return Verdict(False, reason, DISPLACED, incarnation(frame.directory_id, frame.nonce))


def may_answer(items: Iterable[tuple[int, int, bytes]]) -> bool:
    """Whether to answer a refused frame: not if it only answers, else two nodes that refuse each other never stop."""
    return any(kind not in ABOUT_INCARNATIONS or kind == INCARNATIONS for _, kind, _ in items)


def _nonce_told(frame: Frame, boot: int) -> int | None:
    """The nonce of that boot, if the frame lists it."""
    for item in frame.items:
        if item.kind == INCARNATIONS:
            if len(item.body) % _BOOT.size or not item.body:
                raise MalformedMessage("a malformed list of incarnations")
            first, *nonces = struct.unpack(f"<{len(item.body) // _BOOT.size}Q", item.body)
            if first <= boot < first + len(nonces):
                return int(nonces[boot - first])
    return None


def incarnations_item(identity: Identity, boot: int | None = None) -> bytes:
    """The item that lists the nonces of this directory's predecessors: the last ones, or that of `boot` only."""
    if boot is None:
        told = identity.past[-_LISTED:]
        return struct.pack(f"<{1 + len(told)}Q", identity.boot - len(told), *told)
    first = identity.boot - len(identity.past)
    known = first <= boot < identity.boot
    return struct.pack("<2Q", boot, identity.past[boot - first] if known else 0)  # 0 is no nonce.


def boot_wanted(identity: Identity, body: bytes) -> int | None:
    """The boot whose nonce an item asks for; None if it asks another incarnation of this directory.

    Raises:
        MalformedMessage: the item is damaged.
    """
    own = incarnation(identity.directory_id, identity.nonce)
    if len(body) != len(own) + _BOOT.size:
        raise MalformedMessage("a malformed request for incarnations")
    return int(_BOOT.unpack_from(body, len(own))[0]) if body.startswith(own) else None
