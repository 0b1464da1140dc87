"""Detects stale copies of a data directory, by accepting only its latest incarnation.

An *incarnation* is one opening of a data directory.  Incarnations are ordered by a *boot* counter and identified by a
random *nonce*.  A node stores the latest incarnation that it has heard from for each other node.

A directory that was copied, or restored from a disk image, may lack entries that the original has acknowledged, so it
must not participate.  Its boot counter is either below the last one heard, or equal with a different nonce.  After
enough restarts the counter is higher, but the directory's history then lacks the last nonce heard.  So a new
incarnation is accepted only once it has listed its predecessors' nonces, which it does in its first frame to each node,
and on request.

Clients have no data directory and count no boots, and there may be too many to remember.  When a node evicts the least
recently heard client, it raises a *floor*: from then on it accepts an unknown client only if its boot number is above
those of all evicted clients, and otherwise sends it the number to use (RENEW).  So a replayed frame from an evicted
client is refused.  A new client seldom needs a RENEW, since it derives its number from the time (`renewal.first_boot`).

The responses are frame items.  DISPLACED tells the process that it names to stop, INCARNATIONS_WANTED asks for the
nonce of one boot, and INCARNATIONS lists nonces.

Within an incarnation, `admission` drops the frames that were delivered before.
"""

from __future__ import annotations

import struct
from collections import OrderedDict, deque
from collections.abc import Callable, Iterable
from functools import partial
from typing import NamedTuple

from raftplug.base.constants import DISPLACED, GREETING, INCARNATIONS, INCARNATIONS_WANTED, LIMIT, RENEW
from raftplug.base.ids import Id, incarnation
from raftplug.errors import MalformedMessage
from raftplug.storage.interface import Identity, PeerIncarnation
from raftplug.wire.frames import Frame
from raftplug.wire.renewal import BOOTS_AHEAD, RENEWAL

_CLIENTS_REMEMBERED = 10_000
_NODES_REMEMBERED = 1_000  # This also limits the list on disk.
_LISTED = 100  # The maximum number of earlier nonces listed in the first frame to a node.
_BOOT = struct.Struct("<Q")
_Sender = tuple[Id, bytes]  # (node or client id, data directory id)

ABOUT_INCARNATIONS = frozenset({DISPLACED, INCARNATIONS_WANTED, INCARNATIONS, GREETING, RENEW})
"""Item kinds accepted from any incarnation: their content cannot become false, or the request has no effect."""


class Verdict(NamedTuple):
    """Whether to accept a frame, and the item to send in response, if any.

    Args:
        believed: whether to accept the frame.
        reason: why the frame is refused, for the log and `status`; None if no operator needs to know.
        kind, body: the response item; kind 0 means no response.
    """

    believed: bool
    reason: str | None = None
    kind: int = 0
    body: bytes = b""


_BELIEVED = Verdict(believed=True)


class Incarnations:
    """Tracks each node's and client's latest incarnation.

    Args:
        heard: the node incarnations that were stored on disk.  Client incarnations are not stored.

    Attributes:
        has_unstored: whether an incarnation was heard that is not on disk yet.
        forgotten: the sender that was evicted to make room for the last accepted frame's sender, if any.
    """

    def __init__(self, heard: Iterable[PeerIncarnation]) -> None:
        self.has_unstored = False
        self.forgotten: _Sender | None = None
        # The highest boot number of any client that was evicted from `_clients`.  Unknown clients must exceed it.
        self._floor = -1
        # The boot and the nonce of each sender, the least recently heard first.
        self._nodes: OrderedDict[_Sender, tuple[int, int]] = OrderedDict()
        self._clients: OrderedDict[_Sender, tuple[int, int]] = OrderedDict()
        for node, directory_id, boot, nonce in heard:
            self._nodes[node, directory_id] = (boot, nonce)
        # (directory id, boot, nonce) of the incarnations that were most recently replaced by a successor.
        self._predecessors: deque[tuple[bytes, int, int]] = deque(maxlen=_LISTED)

    def refresher(self, sender: _Sender) -> Callable[[], None]:
        """Return a function that marks a sender as recently heard, which delays its eviction from the LRU cache.

        The function must not be called once the sender has been evicted (see `forgotten`).
        """
        known = self._clients if sender in self._clients else self._nodes
        return partial(known.move_to_end, sender)

    def directory_of(self, id: Id) -> bytes | None:
        """Return the id of the data directory most recently heard from under this node id."""
        return next((directory_id for node, directory_id in reversed(self._nodes) if node == id), None)

    def is_of_predecessor(self, frame: Frame) -> bool:
        """Return whether the frame is from an accepted incarnation that has since been replaced, as by a restart."""
        return (frame.directory_id, frame.boot, frame.nonce) in self._predecessors

    def judge(self, frame: Frame, is_client: bool) -> Verdict:
        """Accept and remember the incarnation that sent a frame, or refuse it.

        Raises:
            MalformedMessage: the frame's list of earlier incarnations is malformed.
        """
        return self._judge_client(frame) if is_client else self._judge_node(frame)

    def _judge_client(self, frame: Frame) -> Verdict:
        """Accept or refuse a frame from a client.

        Only a limited number of clients is remembered, and an evicted client's frames must not be replayable.  So an
        unknown client needs a boot number above `_floor`, the highest of all evicted clients.  If it has none, the
        response (RENEW) tells it which number to use.
        """
        last = self._clients.get((frame.source, frame.directory_id))
        # The upper bound keeps one forged frame from raising the floor so far that no numbers are left.
        is_boot_acceptable = self._floor < frame.boot <= self._floor + BOOTS_AHEAD
        if last is None and not is_boot_acceptable:
            boot_to_use = min(self._floor + 1, LIMIT - 1)
            return Verdict(believed=False, kind=RENEW, body=RENEWAL.pack(frame.nonce, boot_to_use))
        last_boot, _ = last or (0, 0)
        if frame.boot < last_boot:
            return Verdict(believed=False)  # The client has switched to a higher boot number since it sent this.
        boot = self._remember(frame, self._clients, _CLIENTS_REMEMBERED)
        if boot is not None:  # A client with this boot number was evicted to make room.
            self._floor = max(self._floor, boot)
        return _BELIEVED

    def _judge_node(self, frame: Frame) -> Verdict:
        """Accept a node's frame if it is from its data directory's last known incarnation, or a valid successor."""
        last = self._nodes.get((frame.source, frame.directory_id))
        boot, nonce = last or (0, frame.nonce)  # A directory never heard from counts as being at boot 0.
        verdict = _BELIEVED
        if (frame.boot, frame.nonce) != (boot, nonce):
            if last is not None:  # The first incarnation heard from a directory is always accepted.
                verdict = self._judge_incarnation(frame, boot, nonce)
            if not verdict.believed:
                return verdict if may_answer(frame.items) else verdict._replace(kind=0)
            self.has_unstored = True
            self._predecessors.append((frame.directory_id, boot, nonce))
        self._remember(frame, self._nodes, _NODES_REMEMBERED)
        return verdict

    def _remember(self, frame: Frame, known: OrderedDict[_Sender, tuple[int, int]], capacity: int) -> int | None:
        """Record the frame's incarnation in `known`.  If that evicts a sender, return the evicted one's boot number."""
        sender = (frame.source, frame.directory_id)
        known[sender] = (frame.boot, frame.nonce)
        known.move_to_end(sender)
        self.forgotten = None
        if len(known) <= capacity:
            return None
        self.forgotten, (boot, _) = known.popitem(last=False)
        return boot

    def take_unstored(self) -> list[PeerIncarnation]:
        """Return the nodes' latest incarnations for a disk write that is starting, and mark them as saved."""
        self.has_unstored = False
        return self.incarnations()

    def incarnations(self) -> list[PeerIncarnation]:
        """Return the nodes' latest incarnations."""
        return [PeerIncarnation(*sender, boot, nonce) for sender, (boot, nonce) in self._nodes.items()]

    @staticmethod
    def _judge_incarnation(frame: Frame, boot: int, nonce: int) -> Verdict:
        """Accept or refuse a frame from a different incarnation than the last known one, given by `boot` and `nonce`.

        A real successor has a higher boot number, and its frame lists the known incarnation among its predecessors.  If
        the frame's list does not cover that boot, ask for it.  Any other sender is an old process or a stale copy.
        """
        sender = incarnation(frame.directory_id, frame.nonce)
        if frame.boot > boot:
            listed = _listed_nonce(frame, boot)
            if listed == nonce:
                # A valid successor.  Tell the earlier process to stop (DISPLACED): it may still be running if the
                # directory was copied.
                return Verdict(believed=True, kind=DISPLACED, body=incarnation(frame.directory_id, nonce))
            if listed is None:
                return Verdict(believed=False, kind=INCARNATIONS_WANTED, body=sender + _BOOT.pack(boot))
        # Tell the sender to stop.  This is harmless if the frame is merely late: the message names the sending
        # process by its nonce, so a later process ignores it.
        reason = f"a frame of an older or copied data directory of {frame.source!r}"
        return Verdict(False, reason, DISPLACED, sender)


def may_answer(items: Iterable[tuple[int, int, bytes]]) -> bool:
    """Return whether to respond to a refused frame that contains these messages (`items`).

    A frame that has only handshake messages gets no response, or two nodes that refuse each other would keep responding
    forever.  The exception is INCARNATIONS, the list of a directory's earlier incarnations.  If that list shows that
    the sender's data directory is a copy, the sender must be told.
    """
    return any(kind not in ABOUT_INCARNATIONS or kind == INCARNATIONS for _, kind, _ in items)


def _listed_nonce(frame: Frame, boot: int) -> int | None:
    """Return the nonce of the sender's start number `boot`, or None if the frame does not list it.

    A frame may list the earlier incarnations of its sender's data directory, as a first boot number followed by nonces.
    """
    for item in frame.items:
        if item.kind == INCARNATIONS:
            if len(item.body) % _BOOT.size or not item.body:
                raise MalformedMessage("a malformed list of incarnations")
            first, *nonces = struct.unpack(f"<{len(item.body) // _BOOT.size}Q", item.body)
            if first <= boot < first + len(nonces):
                return int(nonces[boot - first])
    return None


def incarnations_item(identity: Identity, boot: int | None = None) -> bytes:
    """Encode a list of this data directory's earlier incarnations, which a peer uses to rule out a stale copy.

    The format is a boot (start) number, followed by the nonce of that boot and of each later one.  The list covers the
    most recent earlier boots, or only `boot` if that is given.
    """
    if boot is None:
        nonces = identity.past[-_LISTED:]
        return struct.pack(f"<{1 + len(nonces)}Q", identity.boot - len(nonces), *nonces)
    first = identity.boot - len(identity.past)
    nonce = identity.past[boot - first] if first <= boot < identity.boot else 0  # No process has the nonce 0.
    return struct.pack("<2Q", boot, nonce)


def boot_wanted(identity: Identity, body: bytes) -> int | None:
    """Parse a peer's request to identify one of this directory's earlier incarnations (INCARNATIONS_WANTED).

    Return the boot (start) number that the peer asks about, or None if the request is addressed to another process.

    Raises:
        MalformedMessage: the item is malformed.
    """
    own = incarnation(identity.directory_id, identity.nonce)
    if len(body) != len(own) + _BOOT.size:
        raise MalformedMessage("a malformed request for incarnations")
    return int(_BOOT.unpack_from(body, len(own))[0]) if body.startswith(own) else None
