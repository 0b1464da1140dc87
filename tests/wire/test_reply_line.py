"""Tests for the queue of large replies: none is lost, and the bytes in flight and in memory stay bounded."""

import random
from collections import deque
from types import SimpleNamespace

import msgpack
import pytest

from raftplug import Settings
from raftplug.base.constants import FRAGMENT, IN_LINE_TIMEOUTS, OK, REFUSED_OVERLOADED, REPLY, UNKNOWN
from raftplug.wire import reply_line
from raftplug.wire.flow_control import FlowControl
from raftplug.wire.frames import decode_frame

TIMEOUT_US = 500_000
MB = 1 << 20


class Crowd:
    """A node's outbox and queues, a link of 100 MB/s, and clients that send receipts and ask again when told to."""

    def __init__(self, core):
        self.now = self.in_flight = self.most_in_flight = self.most_held = self.repeats = 0
        self.link, self.answers, self.got, self.told, self.receivers, self.dead = deque(), {}, {}, {}, {}, set()
        self.outbox = core.Outbox(self, core.Sender("n1", bytes(16), bytes(16), 1, 1), MB)
        self.flow_control = self.flow_of(self.outbox)

    def flow_of(self, outbox):
        return FlowControl(outbox, 1, TIMEOUT_US, lambda: self.now, lambda _: 2, lambda *_: None)

    def send_message(self, client, frame):
        self.link.append((client, frame))
        self.in_flight += len(frame)
        self.most_in_flight = max(self.most_in_flight, self.in_flight)

    def reply(self, client, answer, counter=1):
        self.answers[client, counter] = answer
        self.outbox.add(client, 7, REPLY, msgpack.packb([2**62, counter, OK, answer()]))
        self.outbox.flush()
        self.most_held = max(
            self.most_held, self.flow_control.held()["bytes in queues"] + self.flow_control._large._kept_bytes
        )

    def run(self, seconds):
        for _ in range(int(seconds * 100)):
            self.now += 10_000
            if not self.now % 100_000:
                self.flow_control.tick()
            room = MB
            while self.link and room > 0:
                client, frame = self.link.popleft()
                self.in_flight -= len(frame)
                room -= len(frame)
                for item in () if client in self.dead else decode_frame(frame).items:
                    self.receive(client, *item)
            self.outbox.flush()

    def receive(self, client, group, kind, body):
        if client not in self.receivers:
            back = SimpleNamespace(add=lambda _, *item: self.flow_control.receive(client, 2, *item))
            self.receivers[client] = self.flow_of(back)
        if kind == FRAGMENT:
            kind, body = self.receivers[client].receive("n1", 1, group, kind, body) or (kind, body)
        if kind != REPLY:
            return
        _, counter, code, value = msgpack.unpackb(body)
        if code == UNKNOWN:
            self.repeats += 1
            self.reply(client, self.answers[client, counter], counter)
        elif code == REFUSED_OVERLOADED:
            self.told.setdefault((client, -counter), []).append(self.now)
        else:
            assert value == self.answers[client, counter]()
            assert self.got.setdefault((client, counter), self.now) == self.now

    def holds_nothing(self):
        lines = self.flow_control._medium, self.flow_control._large
        held = [line._kept_bytes or line._answers or line._shared_out or line._places for line in lines]
        return not any([*self.flow_control.held().values(), *held])


@pytest.mark.parametrize(
    ("clients", "each", "size"), [(2500, 1, 10_000), (300, 1, 400_000), (20, 1, 7 * MB), (1, 100, MB)]
)
@pytest.mark.parametrize("are_equal", [True, False])
def test_all_large_replies_arrive_while_bytes_in_flight_and_memory_stay_bounded(core, clients, each, size, are_equal):
    crowd = Crowd(core)
    for number in range(clients * each):
        tag = b"" if are_equal else b"%d" % number
        crowd.reply(f"~{number % clients}", lambda tag=tag: tag.ljust(size), 1 + number)
    crowd.run(3)
    assert crowd.got.keys() == crowd.answers.keys()
    assert crowd.most_in_flight < 14 * MB
    assert crowd.most_held < 97 * MB
    assert crowd.repeats <= (0 if are_equal else clients * each)
    assert crowd.holds_nothing()


def test_dead_clients_do_not_delay_a_live_client_and_their_replies_are_freed(core):
    crowd = Crowd(core)
    crowd.dead = {f"~{number}" for number in range(200)}
    for client in [*sorted(crowd.dead), "~alive"]:
        crowd.reply(client, lambda: bytes(400_000))
    crowd.run(0.1)
    assert [*crowd.got] == [("~alive", 1)]
    crowd.run(25)
    assert crowd.holds_nothing()


def test_clients_that_die_while_queued_delay_other_replies_only_briefly(core):
    crowd = Crowd(core)
    for number in range(400):
        crowd.reply(f"~{number}", lambda: bytes(200_000))
    crowd.run(0.03)
    crowd.dead = {f"~{number}" for number in range(399)}
    crowd.run(2)
    assert ("~399", 1) in crowd.got


def test_large_replies_to_dead_clients_delay_no_medium_reply_and_block_no_large_one(core):
    crowd = Crowd(core)
    for size in (20_000, 4 * MB):
        for number in range(20):
            crowd.reply(f"~{number}", lambda size=size: bytes(size), size)
        crowd.dead = {client for client, _ in crowd.got}
        crowd.run(0.5)
    crowd.reply("~medium", lambda: bytes(20_000))
    crowd.reply("~large", lambda: bytes(5 * MB))
    crowd.run(0.05)
    assert ("~medium", 1) in crowd.got
    crowd.run(1.5)
    assert ("~large", 1) in crowd.got


def test_reply_that_was_queued_too_long_is_sent_only_after_the_client_asks_again(core):
    crowd = Crowd(core)
    for number in range(5):
        crowd.reply(f"~{number}", lambda: bytes(MB))
    crowd.now += 21 * TIMEOUT_US
    crowd.run(1)
    assert (len(crowd.got), crowd.repeats) == (5, 1)


def test_queued_clients_are_notified_in_time_keep_their_order_and_still_get_small_replies(core):
    crowd = Crowd(core)
    for number in range(200):
        crowd.reply(f"~{number}", lambda: bytes(MB))
    crowd.reply("~199", lambda: b"renewed", 2)
    crowd.run(1)
    crowd.reply("~0", lambda: bytes(MB), 2)
    crowd.run(3)
    first, second, *_ = crowd.told["~199", 1]
    assert crowd.got["~199", 2] < first < TIMEOUT_US
    assert second - first < IN_LINE_TIMEOUTS * TIMEOUT_US
    assert crowd.got["~0", 2] > crowd.got["~180", 1]


def test_smaller_reply_does_not_overtake_larger_ones_in_the_queue(core):
    crowd = Crowd(core)
    for client in map("~{}".format, range(31)):
        crowd.reply(client, lambda: bytes(200_000))
    crowd.run(0.2)
    for client in map("~{}".format, range(30)):
        crowd.reply(client, lambda: bytes(900_000), 2)
    crowd.reply("~30", lambda: bytes(200_000), 2)
    crowd.run(1)
    assert crowd.got["~30", 2] > crowd.got["~20", 2]


def test_client_is_told_to_ask_again_when_the_reply_queue_is_full(core, monkeypatch):
    monkeypatch.setattr(reply_line, "_MAX_REPLIES", 3)
    crowd = Crowd(core)
    for number in range(8):
        crowd.reply(f"~{number}", lambda: bytes(MB))
    assert crowd.flow_control.held()["replies in line"] == 3
    crowd.link = deque(sorted(crowd.link, key=lambda each: each[0] == "~7"))
    crowd.run(1)
    assert (len(crowd.got), crowd.repeats) == (8, 1)


def test_queued_client_retries_only_after_the_node_has_been_silent_for_several_timeouts(core):
    sent = []
    requester = core.Requester(settings=Settings(), generator=random.Random(1), send=lambda _, body: sent.append(body))
    requester.set_nodes(["n1"])
    requester.read(b"\xc0", core.Future(), 100 * TIMEOUT_US)
    requester.tick(0)
    requester.on_reply("n1", -1, REFUSED_OVERLOADED, None)
    counts = []
    for timeouts in range(1, IN_LINE_TIMEOUTS + 2):
        requester.tick(timeouts * TIMEOUT_US)
        counts.append(len(sent))
    assert counts == [1] * IN_LINE_TIMEOUTS + [2]
