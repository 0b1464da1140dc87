"""For a distant server, the transport pipelines XREADGROUP commands; they deliver the same frames as XREAD would.

The fixture `site` makes every server count as distant.
"""

import contextlib
import math
import random
from types import SimpleNamespace

import pytest
import redis

from raftplug.transport.redis import reads
from raftplug.transport.redis.command_kinds import Command
from raftplug.transport.redis.link import Link
from raftplug.transport.redis.streams import RedisStreams
from support import servers
from support.waiting import wait_until

redis_server = servers.redis_server
INBOX = "raftplug:{0000000000000000/n1}:inbox"


class Site:
    def __init__(self, url, stack):
        self.url, self.stack, self.got, self.count = url, stack, {}, 0
        self.control = stack.enter_context(redis.Redis.from_url(url))

    def open(self):
        end = self.stack.enter_context(contextlib.closing(RedisStreams(self.url, own_id="n1", cluster=bytes(16))))
        self.got[end] = []
        self.until(lambda: end._inbox.cursor.id)
        return end

    def turn(self):
        for end, got in self.got.items():
            end.wait(0.002)
            got += end.receive_messages()

    def until(self, condition):
        return wait_until(condition, "it happens", self.turn)

    def send(self, size=0):
        self.count += 1
        self.control.xadd(INBOX, {"f": (frame := b"%d" % self.count + bytes(size))})
        return frame

    def arrive(self, frames):
        self.until(lambda: all(frames[-1] in got for got in self.got.values()))
        assert all(got == frames for got in self.got.values())
        self.got = {end: [] for end in self.got}

    def groups(self):
        return [each["name"] for each in self.control.xinfo_groups(INBOX)] if self.control.exists(INBOX) else []


@pytest.fixture(params=["2", "3"], ids=["RESP2", "RESP3"])
def site(redis_server, monkeypatch, request):
    monkeypatch.setattr(reads, "DISTANT_S", 1e-9)
    monkeypatch.setattr(reads, "_AGAIN_S", 0.01)
    with contextlib.ExitStack() as stack:
        yield Site(f"{redis_server.url}?protocol={request.param}", stack)


@pytest.mark.slow
def test_server_delivers_frames_to_queued_reads_without_a_further_request(site):
    site.open()
    site.until(site.groups)
    frames = [site.send() for _ in range(3)]
    last = site.control.xinfo_stream(INBOX)["last-generated-id"]
    wait_until(lambda: site.control.xinfo_groups(INBOX)[0]["last-delivered-id"] == last, "all are on their way")
    site.arrive(frames)


@pytest.mark.slow
def test_losing_connections_and_consumer_groups_neither_loses_nor_repeats_frames(site):
    site.open()
    chance = random.Random(1)
    for _ in range(6):
        site.until(site.groups)
        site.arrive([site.send(chance.choice([0, 0, 5_000, 70_000])) for _ in range(30)])
        frames = [site.send() for _ in range(20)]
        if chance.random() < 0.5:
            site.control.client_kill_filter(_type="normal", skipme=True)
        for name in site.groups():
            site.control.xgroup_destroy(INBOX, name)
        site.arrive([*frames, site.send()])


@pytest.mark.slow
def test_consumer_group_is_recreated_after_flushall(site):
    end = site.open()
    site.until(site.groups)
    site.control.flushall()
    site.until(site.groups)
    site.arrive([site.send()])
    assert end.problems() == []


@pytest.mark.slow
def test_two_processes_with_the_same_id_both_receive_every_frame(site):
    site.open()
    site.until(site.groups)
    site.open()
    site.until(lambda: len(site.groups()) == 2)
    site.arrive([site.send() for _ in range(40)])


@pytest.mark.slow
def test_consumer_group_of_a_killed_predecessor_is_removed(site):
    site.control.xgroup_create(INBOX, "left", mkstream=True)
    site.open()
    assert len(site.until(lambda: b"left" not in site.groups() and site.groups())) == 1


@pytest.mark.slow
def test_consumer_group_is_removed_when_the_server_turns_out_to_be_near(site, monkeypatch):
    end = site.open()
    site.until(site.groups)
    monkeypatch.setattr(reads, "DISTANT_S", math.inf)
    frames = [site.send() for _ in range(3)]
    site.until(lambda: not site.groups())
    site.arrive([*frames, site.send()])
    assert end.problems() == []


@pytest.mark.slow
@pytest.mark.parametrize("right", ["-xgroup", "-xreadgroup"])
def test_missing_acl_permission_is_tried_once_and_not_reported_as_a_problem(site, right):
    site.control.execute_command("ACL", "SETUSER", "old", "on", ">x", "~*", "+@all", right)
    site.url = site.url.replace("//", "//old:x@")
    end = site.open()
    site.until(site.control.acl_log)
    site.arrive([site.send()])
    site.control.acl_log_reset()
    for _ in range(30):
        site.arrive([site.send()])
    assert end.problems() == site.control.acl_log() == []


@pytest.mark.slow
def test_acl_permission_granted_later_enables_queued_reads(site, monkeypatch):
    monkeypatch.setattr(reads, "_DENIED_S", 0.05, raising=False)
    site.control.execute_command("ACL", "SETUSER", "default", "-xgroup")
    site.open()
    site.until(site.control.acl_log)
    site.control.execute_command("ACL", "SETUSER", "default", "+xgroup")
    site.until(lambda: site.send() and site.groups())


@pytest.mark.slow
def test_queued_reads_resume_if_the_connection_is_lost_before_the_first_one(site):
    site.open()
    before = site.until(site.groups)
    site.control.client_kill_filter(_type="normal", skipme=True)
    site.until(lambda: set(site.groups()) - set(before))
    site.arrive([site.send()])


def test_round_trips_reports_the_latest_measurement_and_not_the_shortest(site):
    end = site.open()
    site.until(end.round_trips)
    link = end._connections.writer(end._directory.key)
    site.until(lambda: not link.awaited)
    link.command(Command.PING, b"", 0.0, b"PING")
    link.count_awaited_reply(60.0)
    assert end.round_trips() == {link.address: 60.0} and link.shortest_round_trip_s < 60.0
    link.forget_commands()
    assert end.round_trips() == {}


def test_an_outage_is_not_reported_as_a_round_trip():
    link = Link("server")
    link.wire = SimpleNamespace(out=bytearray())
    link.command(Command.PING, b"", 0.0, b"PING")
    link.forget_commands()
    link.awaited += 1  # As for SEND_AND_LOCATE, which is awaited but not timed.
    link.count_awaited_reply(60.0)
    assert (link.round_trips, link.last_round_trip_s) == (0, 0.0)
