"""Tests for the beanstalkd service, compared with the real server and used by real client libraries."""

import random
import shutil
import socket
from contextlib import closing, suppress
from uuid import uuid4

import beanstalkd_oracle
import pytest
from queue_cluster import Processes, Wire, wait_for_port
from raftplug_queue.beanstalkd.service import listener_of

from raftplug.errors import InvalidArgument
from raftplug.transport.embedded_server import EmbeddedServer
from support.waiting import wait_until

pytestmark = pytest.mark.process
needs_beanstalkd = pytest.mark.skipif(not shutil.which("beanstalkd"), reason="beanstalkd is not installed")
on_both = pytest.mark.parametrize("port", ["raftplug", pytest.param("real", marks=needs_beanstalkd)], indirect=True)


@pytest.fixture(scope="module")
def processes(tmp_path_factory):
    with EmbeddedServer() as server, Processes(tmp_path_factory.mktemp("nodes")) as processes:
        processes.cluster(server.url, 1, "?ttl=5s")
        yield processes
    assert "Traceback" not in "".join(each.read_text() for each in processes.directory.glob("n1.log/*"))


@pytest.fixture
def port(processes, request):
    return processes.beanstalkd() if getattr(request, "param", "") == "real" else processes.ports["n1"]


@pytest.fixture
def connect(processes, port):
    def connect():
        wire = processes.enter_context(closing(Wire(port)))
        for command in (f"use {connect.tube}", f"watch {connect.tube}", "ignore default"):
            wire(command)
        return wire

    connect.tube = f"t{uuid4()}"
    return connect


@needs_beanstalkd
@pytest.mark.slow
def test_random_commands_get_the_same_replies_as_from_real_beanstalkd(tmp_path):
    assert len(beanstalkd_oracle.run(tmp_path, seed=2, count=2500, nodes=1)) >= 19


@pytest.mark.slow
@on_both
def test_put_delay_ttr_and_reserve_timeout_expire(processes, port, connect):
    first, second = connect(), connect()
    id = first("put 0 1 3 1\r\nx").split()[1]
    assert first("reserve") == f"RESERVED {id} 1\r\nx"
    assert first("reserve") == "DEADLINE_SOON"
    second.send("reserve")
    if port != processes.ports["n1"]:
        # beanstalkd 1.12 drops a timer that fires in the microsecond of its deadline, until the holder's next command.
        wait_until(lambda: "timeouts: 1" in first(f"stats-job {id}"), "the end of the reservation")
    assert second.reply() == f"RESERVED {id} 1\r\nx"
    assert "timeouts: 1" in second(f"stats-job {id}")
    assert [first(f"delete {id}"), second(f"delete {id}")] == ["NOT_FOUND", "DELETED"]
    assert first("reserve-with-timeout 1") == "TIMED_OUT"


@pytest.mark.parametrize(
    "head",
    [
        "POST / HTTP/1.1\r\nHost: 127.0.0.1\r\n",
        # A page can make the request line and the Host header too long to be looked at.
        f"POST /{'a' * 40_000} HTTP/1.1\r\nHost: {'a' * 240}.example\r\nContent-Length: 99\r\n",
    ],
    ids=["short", "long"],
)
def test_http_request_closes_the_connection_and_runs_no_command(port, connect, head):
    wire = connect()
    with socket.create_connection(("127.0.0.1", port), 60) as browser, suppress(ConnectionError):
        browser.sendall(f"{head}\r\nuse {connect.tube}\r\nput 0 0 60 4\r\npage\r\nquit\r\n".encode())
        with browser.makefile("rb") as replies:
            assert b"USING" not in replies.read()
    assert wire("peek-ready") == "NOT_FOUND"


@on_both
def test_job_reserved_by_a_closed_connection_passes_to_the_next_waiter(port, connect):
    producer, *workers = (connect() for _ in range(3))
    for count, worker in enumerate(workers, 1):
        worker.send("reserve")
        wait_until(lambda count=count: f"waiting: {count}" in producer(f"stats-tube {connect.tube}"), "a waiter")
    producer("put 0 0 600 1\r\nx")
    for worker in workers:
        assert worker.reply().startswith("RESERVED")
        worker.close()


def test_pipelined_commands_are_answered_in_order_however_the_bytes_are_split(connect):
    wire, chance = connect(), random.Random(1)
    data = b"x" * 223 + b"\r\nput 0 9999 9 2\r\n\r\n\r\nput 0 0 9 70000\r\n" + bytes(70000) + b"\r\n" * 101
    data = (
        data * 3 + b"y" * 100_000 + b"\r\nput 0 9999 9 65535\r\n" + bytes(65535) + b"\r\nreserve\r\nput 0 0 9 5\r\nab"
    )
    while data:
        data = data[wire.socket.send(data[: chance.choice((1, 2, 223, 9000))]) :]
    wire.socket.shutdown(socket.SHUT_WR)
    each = ["BAD_FORMAT", "INSERTED", "JOB_TOO_BIG", *["UNKNOWN_COMMAND"] * 100]
    assert [reply.split()[0] for reply in iter(wire.reply, "")] == [*each * 3, "BAD_FORMAT", "INSERTED", "TIMED_OUT"]
    assert "total-jobs: 4\n" in connect()(f"stats-tube {connect.tube}")


@pytest.mark.slow
@pytest.mark.every_commit
def test_greenstalk_and_pystalk_exchange_jobs(port):
    greenstalk, pystalk = pytest.importorskip("greenstalk"), pytest.importorskip("pystalk")
    with greenstalk.Client(("127.0.0.1", port)) as green, closing(pystalk.BeanstalkClient("127.0.0.1", port)) as other:
        id = green.put("é")
        assert other.reserve_job(30).job_data == "é".encode()
        other.bury_job(id)
        assert green.stats_job(id)["state"] == other.stats_job(id)["state"] == "buried"
        assert green.kick(5) == 1
        green.delete(green.reserve())
        other.put_job("back")
        assert green.reserve().body == "back"
        assert green.stats()["max-job-size"] == other.stats()["max-job-size"] == 65535
        assert "default" in green.tubes() and "default" in other.list_tubes()


@pytest.mark.slow
def test_job_reserved_through_a_killed_node_can_be_reserved_again(processes, port, connect):
    wire = connect()
    wire("put 0 0 3600 1\r\nx")
    reserved = wire("reserve")
    processes.nodes.kill("n1")
    processes.nodes.start("n1")
    wait_for_port(port)
    assert connect()("reserve") == reserved


@pytest.mark.parametrize(
    ("rest", "word"), [("0.0.0.0", "clients="), ("127.0.0.1?max_job=1GB", "max_job"), ("127.0.0.1?ttl=0", "ttl")]
)
@pytest.mark.slow
def test_an_unsafe_or_invalid_url_is_refused(rest, word):
    with pytest.raises(InvalidArgument, match=word):
        listener_of(f"beanstalkd://{rest}")
