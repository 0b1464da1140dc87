"""A lost Redis connection is logged with its reason, even if it is replaced immediately.

test_redis_shapes.py checks the lines after a Sentinel failover and a DNS change.
"""

import contextlib
import logging
import time

import pytest
import redis

from raftplug.transport.redis.loss_log import LossLog
from raftplug.transport.redis.streams import RedisStreams
from support import servers
from support.waiting import wait_until

start_server = servers.start_server


@pytest.fixture
def lines(caplog):
    """A function that returns the level and text of each logged line."""
    caplog.set_level(logging.INFO, "raftplug")
    return lambda: [(each.levelname, each.getMessage()) for each in caplog.records]


@contextlib.contextmanager
def connected(url, id, **options):
    with contextlib.closing(RedisStreams(url, own_id=id, cluster=bytes(16), **options)) as streams:
        connections = streams._connections
        wait_until(lambda: len(connections.by_fd) == 2, "both connections are open", lambda: streams.wait(0.01))
        yield streams


@pytest.mark.server
@pytest.mark.parametrize(("id", "level"), [("n1", "WARNING"), ("~client", "INFO")])
def test_a_closed_connection_is_logged_once_and_without_the_password(start_server, lines, id, level):
    server = start_server()
    with redis.Redis.from_url(server.url) as control:
        control.execute_command("ACL", "SETUSER", "app", "on", ">s3cret", "allkeys", "allchannels", "+@all")
        with connected(server.url.replace("//", "//app:s3cret@"), id) as streams:
            control.client_kill_filter(user="app")
            wait_until(lambda: len(lines()) >= 2, "the reconnect is logged", lambda: streams.wait(0.01))
    start = f"{id}: redis 127.0.0.1:{server.port}: "
    loss, repair = lines()
    assert loss == (level, f"{start}lost the connection: the server closed the connection")
    assert (repair[0], repair[1].partition(" after ")[0]) == ("INFO", f"{start}reconnected")


@pytest.mark.server
def test_a_connection_that_goes_silent_is_logged(start_server, lines):
    server, speed = start_server(), 1
    began = time.monotonic()
    with connected(server.url, "n1", clock=lambda: began + speed * (time.monotonic() - began)) as streams:
        server.pause()
        try:
            speed = 20
            wait_until(lines, "the loss is logged", lambda: streams.wait(0.01))
        finally:
            server.resume()
    assert lines()[0] == (
        "WARNING",
        f"n1: redis 127.0.0.1:{server.port}: lost the connection: the server does not answer",
    )


@pytest.mark.server
def test_closing_the_transport_logs_nothing(start_server, lines):
    with connected(start_server().url, "n1"):
        pass
    assert lines() == []


def test_a_server_that_closes_every_connection_is_logged_every_ten_seconds(lines):
    log = LossLog("n1")
    for step in range(100):
        log.lost("db:6379", "", "closed", step / 4)
        log.connected("db:6379", "", step / 4 + 0.2)
    loss = "WARNING", "n1: redis db:6379: lost the connection: closed"
    assert lines() == [loss, ("INFO", "n1: redis db:6379: reconnected after 0.2 s")] * 3


def test_changing_reasons_are_logged_up_to_a_limit(lines):
    log = LossLog("n1")
    for number in range(100):
        log.lost("db:6379", "", f"error {number}", number / 100)
    assert [text.rpartition(": ")[2] for _, text in lines()] == [f"error {number}" for number in range(10)]


def test_a_log_filter_that_raises_does_not_reach_the_transport(monkeypatch):
    seen = []
    monkeypatch.setattr(logging.getLogger("raftplug"), "filters", [lambda record: seen.append(record) or 1 / 0])
    LossLog("n1").lost("db:6379", "", "closed", 0)
    assert len(seen) == 1
