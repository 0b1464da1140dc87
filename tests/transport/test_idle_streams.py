"""The Redis commands of an idle `RedisStreams`, and how it still detects FLUSHALL.  The tests control its clock."""

import contextlib
import math

import pytest
import redis

from raftplug.base.settings import Settings
from raftplug.transport.redis import reads, streams
from support import servers
from support.waiting import wait_until

redis_server = servers.redis_server


class Site:
    def __init__(self, url, id):
        self.now = 100.0
        self.control = redis.Redis.from_url(url)
        settings = Settings(election_timeout_ms=20_000)
        self.end = streams.RedisStreams(url, own_id=id, cluster=bytes(16), settings=settings, clock=lambda: self.now)
        wait_until(self.end.readable_fd, "it reads", lambda: self.end.wait(0))
        self.pass_time(0.25, 0.25, 0.25)

    def pass_time(self, *steps):
        for seconds in steps:
            self.now += seconds
            self.end.wait(0)
            writer = self.end._connections.single_writer[0]
            wait_until(lambda: not writer.expected, "all is answered", lambda: (self.end.problems(), self.end.wait(0)))  # noqa: B023

    def close(self):
        self.end.close()
        self.control.close()


@pytest.fixture
def site(redis_server, monkeypatch, request):
    monkeypatch.setattr(reads, "DISTANT_S", math.inf)
    monkeypatch.setattr(streams, "_CLIENT_IDLE_S", 50.0)
    with contextlib.closing(Site(redis_server.url, request.param)) as site:
        yield site


@pytest.mark.parametrize("site", ["n1"], indirect=True)
def test_idle_node_detects_flushall_with_one_command_per_half_election_timeout(site):
    site.control.config_resetstat()
    site.pass_time(10, 5, 5)
    stats = site.control.info("commandstats")
    assert sum(each["calls"] for name, each in stats.items() if name.startswith("cmdstat_x")) == 2
    site.control.flushall()
    site.pass_time(10)
    assert site.control.keys("*:inbox")


@pytest.mark.parametrize("site", ["~client"], indirect=True)
def test_idle_client_does_not_poll_but_detects_flushall_before_its_first_retry(site):
    assert site.end._housekeep_at > site.now + 50
    site.control.flushall()
    site.pass_time(20)
    site.end.send_message("n1", b"request")
    site.pass_time(0, 0.03, 0.26)
    assert site.control.keys("*:inbox")
