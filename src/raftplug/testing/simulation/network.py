"""The simulated network: links that can be cut, clogged or slow, and a Redis with one inbox per process."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from math import log
from typing import Any

from raftplug.base.constants import NEVER
from raftplug.base.ids import Id
from raftplug.testing.simulation.disk import flipped
from raftplug.testing.simulation.plan import MS
from raftplug.testing.simulation.run import Run
from raftplug.transport.cluster import Cluster
from raftplug.transport.redis.stream_ids import START, Cursor

_INBOX_ENTRIES = 50


class Stream:
    """An inbox on the simulated Redis: a stream whose entry ids come from the server's clock."""

    def __init__(self) -> None:
        self.entries: deque[tuple[int, bytes]] = deque(maxlen=_INBOX_ENTRIES)
        self.last = 1
        self.behind = 0  # How far the server's clock is behind, µs.
        self.epoch = 0  # Incremented by each flush.  Frames that were sent before a flush never arrive.

    def add(self, now: int, message: bytes) -> None:
        """Append a message, like XADD."""
        last, time = self.last + 1, now - self.behind
        self.last = last = time if time > last else last
        self.entries.append((last, message))


class Bandwidth:
    """Limits a process's Redis connection to `rate` bytes per second in each direction, until the time `until`."""

    def __init__(self, rate: int, until: int = NEVER) -> None:
        self.rate = rate
        self.until = until
        self._free_at = {True: 0, False: 0}

    def carry(self, now: int, size: int, is_outgoing: bool) -> int:
        """Queue a frame behind the earlier ones, and return when its last byte will have been transferred, in µs."""
        self._free_at[is_outgoing] = max(now, self._free_at[is_outgoing]) + 1_000_000 * size // self.rate
        return max(now, min(self._free_at[is_outgoing], self.until))


class Link(Cluster):
    """A process's simulated transport: the logic of `RedisStreams` for one inbox, without sockets.

    Args:
        network: the network that connects the links.
        id: the id of the node or client that owns the link.
        wake_owner: called when the inbox holds frames.
    """

    def __init__(self, network: Network, id: Id, wake_owner: Callable[[], None]) -> None:
        self.world = network.world
        self.network = network
        self.id = id
        self.wake_owner = wake_owner
        self.stream = network.streams[id]
        self.read_to = self.stream.last  # The cursor.
        self.inbox: list[bytes] = []
        self.arrived: set[Id] = set()  # The senders of the frames since the owner's last event loop iteration.
        self.looking = False
        self.before_receive: Callable[[], None] | None = None
        self.is_metered = "rest" in network.plan.faults

    def on_peer_gone(self, report: Callable[[Id], None]) -> None:
        self._report = report

    def check_peer(self, id: Id) -> bool:
        """Report a peer whose process has exited, as `Presence` does.  A fault may omit or falsify the report."""
        world, chance = self.world, self.world.random
        delays_ms = [25] if self.is_metered and id not in self.network.links else []
        if world.may("wrong_presence") and not world.idle and chance.random() < 0.5:
            world.fault("wrong_presence", self.id, id)
            delays_ms = chance.sample((1, 25, 100, 300, 700, 3_000), chance.choice((0, 1, 1, 4)))
        for each in delays_ms:
            world.after(each * MS, self.report_gone, id)
        return self.is_metered

    def report_gone(self, id: Id) -> None:
        """Tell the link's owner, if it is still running, that the process `id` has exited."""
        if self.network.links.get(self.id) is self:
            self._report(id)
            self.wake_owner()

    def read(self) -> None:
        """Take the entries after the cursor, like XREAD.  If there are none, schedule a check of the cursor."""
        read_to, entries = self.read_to, self.stream.entries
        last, message = entries[-1] if entries else (read_to, b"")
        if last > read_to:
            self.read_to = last
            if len(entries) == 1 or entries[-2][0] <= read_to:  # The usual case, without a loop.
                self.inbox.append(message)
            else:
                self.inbox += [message for id, message in entries if id > read_to]
            self.wake_owner()
        elif not self.looking:
            self.looking = True
            self.world.after(self.world.plan.settings.election_timeout_ms * MS // 2, self._look)

    def _look(self) -> None:
        """Reread the inbox from the start if the cursor is ahead of the stream, as after a flush."""
        self.looking = False
        cursor = Cursor(b"%d-0" % self.read_to)
        cursor.compare(b"%d-0" % self.stream.last)
        if cursor.id == START and self.read_to:
            self.read_to = 0
            if self.network.links.get(self.id) is self:
                self.network.reread(self)

    def send_message(self, to_id: Id, message: bytes) -> None:
        """Send a frame."""
        world, network, link = self.world, self.network, (self.id, to_id)
        now = world.now
        if network.tap is not None:
            network.tap.append((self.id, to_id, message))
        if now < network.down_until or network.cut_until.get(link, 0) > now:
            return
        if link in network.clogged:
            network.clogged[link].append(message)
            return
        delay = 150 + int(-log(1.0 - network.chance()) * 200)  # An exponential distribution.
        if network.has_faults and not world.quiet:
            chance, faults = world.random, world.plan.faults
            if "drop" in faults and chance.random() < 0.02:
                world.fault("drop", *link)
                return
            if "frame_damaged" in faults and chance.random() < 0.02:
                world.fault("frame_damaged", *link)
                message = flipped(message, chance)
            if "duplicate" in faults and chance.random() < 0.02:
                world.fault("duplicate", *link)
                network.deliver(delay + chance.randint(0, 100 * MS), *link, message)
            if "delay" in faults and chance.random() < 0.005:
                world.fault("delay", *link)
                delay += chance.randint(1, 2_000) * MS
            if "reorder" in faults and chance.random() < 0.02:
                world.fault("reorder", *link)
                network.deliver(delay + chance.randint(1, 20) * MS, *link, message)
                return
        for id in link if network.slow and not world.quiet else ():
            if id in network.slow:
                delay += network.slow[id].carry(now, len(message), id == self.id) - now
        earliest = network.last_arrival.get(link, 0) + 1 - now
        if delay < earliest:
            delay = earliest
        network.last_arrival[link] = now + delay
        world.after(delay, network.arrive, self.id, to_id, message, network.streams[to_id].epoch)

    def receive_messages(self) -> list[bytes]:
        if self.before_receive is not None:
            self.before_receive()
        messages, self.inbox = self.inbox, []
        return messages

    def announce(self, record: dict[str, Any]) -> None:
        self.network.directory[self.id] = dict(record)

    def directory(self) -> list[dict[str, Any]]:
        return [self.network.directory[id] for id in sorted(self.network.directory, key=str)]


class Network:
    """Holds the frames in flight, the inboxes, and the faults of each link."""

    def __init__(self, world: Run) -> None:
        self.world = world
        self.random = world.random
        self.chance = world.random.random
        self.plan = world.plan
        self.directory: dict[Id, dict[str, Any]] = {}
        self.links: dict[Id, Link] = {}  # The links of the running processes.
        self.originals: list[Link] = []  # The links of processes that a copy of their data directory has replaced.
        self.streams: defaultdict[Id, Stream] = defaultdict(Stream)
        self.cut_until: dict[tuple[Id, Id], int] = {}
        self.clogged: dict[tuple[Id, Id], list[bytes]] = {}
        self.slow: dict[Id, Bandwidth] = {}
        self.tap: list[tuple[Id, Id, bytes]] | None = None  # Records every frame that is sent.
        self.down_until = 0  # Until this time, Redis accepts and returns nothing.
        self.last_arrival: dict[tuple[Id, Id], int] = {}
        self.has_faults = bool(self.plan.faults & {"drop", "frame_damaged", "duplicate", "delay", "reorder"})

    def deliver(self, delay: int, source: Id, target: Id, message: bytes) -> None:
        """Add a frame to the target's inbox after `delay` µs, unless the inbox is flushed first."""
        self.world.after(delay, self.arrive, source, target, message, self.streams[target].epoch)

    def arrive(self, source: Id, target: Id, message: bytes, epoch: int) -> None:
        """Add a frame to the target's inbox."""
        stream, link = self.streams[target], self.links.get(target)
        if epoch != stream.epoch:
            return  # The inbox was flushed meanwhile.
        stream.add(self.world.now, message)
        if link is not None:
            link.arrived.add(source)
            link.read()
        for original in self.originals:
            if original.id == target:
                original.arrived.add(source)
                original.read()

    def reread(self, link: Link) -> None:
        """Read an inbox from its beginning."""
        link.arrived.update(self.plan.ids)
        link.read()

    def cut_links(self, links: Sequence[tuple[Id, Id]], time: int) -> None:
        """Drop every frame on these links for `time` µs."""
        if self.world.quiet:
            return
        until = self.world.now + time
        for link in links:
            self.cut_until[link] = until

    def cut_off(self, node: str, time: int) -> None:
        """Drop every frame between a node and the other nodes for `time` µs."""
        others = [id for id in self.plan.ids if id != node]
        self.cut_links([(node, other) for other in others] + [(other, node) for other in others], time)

    def unclog(self, link: tuple[Id, Id]) -> None:
        """Deliver the frames that a link has held back."""
        for message in self.clogged.pop(link, []):
            self.deliver(self.random.randint(0, 5 * MS), *link, message)
