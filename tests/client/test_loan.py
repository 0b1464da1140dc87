"""Tests for the *loan*: an asyncio caller that makes one request at a time runs the client loop in its own thread."""

import asyncio
import select
import signal
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import raftplug
from raftplug import Client, Node, Settings
from raftplug.client import loan
from raftplug.errors import OutcomeUnknown, Unavailable
from raftplug.transport.embedded_server import EmbeddedServer
from support.waiting import wait_until

pytestmark = pytest.mark.skipif(not hasattr(select, "epoll"), reason="loans need epoll")


class Counter(raftplug.Replicated):
    total = 0

    @raftplug.replicated
    def add(self):
        self.total += 1
        return self.total


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    options = {"data_dir": tmp_path_factory.mktemp("loan") / "n1", "state_machine": Counter(), "bootstrap": True}
    with EmbeddedServer(real=True) as server, Node("n1", peers=["n1"], url=server.url, **options):
        yield server.url


@pytest.fixture
def client(url, monkeypatch):
    monkeypatch.setattr(loan, "_LOAN_US", 1_000_000)
    with Client(url, settings=Settings(election_timeout_ms=4_000)) as client:
        yield client


def run(main):
    """Run the coroutine outside the main thread, because pytest has signal handlers there."""
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(asyncio.run, main).result()


def add(client):
    return client.propose_async(["add"], 60)


async def borrow(client):
    """Call `add` until this thread reads a reply itself, and return the total."""
    for _ in range(2_000):
        readers = []
        future = add(client)
        future.when_done(lambda _, readers=readers: readers.append(threading.current_thread()))
        was_pending = not future.done()
        total = await future
        if was_pending and readers == [threading.current_thread()]:
            return total
    pytest.fail("the loop was never lent")


@pytest.mark.slow
def test_one_client_serves_successive_asyncio_event_loops_and_blocking_calls_between_them(client):
    for _ in range(3):
        assert run(borrow(client)) + 1 == client.propose(["add"], 60)


def test_reply_arrives_even_if_the_asyncio_loop_that_took_over_the_clients_io_is_blocked(client):
    async def main():
        assert await borrow(client) + 1 == add(client).result()
        assert client._runner.loan._borrower is None
        total, future = await borrow(client), add(client)
        wait_until(future.done, "the client's thread to read the reply")
        assert future.result() == total + 1

    run(main())


def test_tasks_and_threads_each_get_their_own_result_while_an_asyncio_loop_runs_the_clients_io(client):
    async def main():
        for _ in range(5):
            total = await borrow(client)
            threads = [asyncio.to_thread(client.propose, ["add"], 60) for _ in range(3)]
            found = await asyncio.gather(add(client), *threads, add(client))
            assert sorted(found) == list(range(total + 1, total + 6))

    run(main())


def test_transport_error_fails_only_the_pending_request_while_an_asyncio_loop_runs_the_clients_io(client, monkeypatch):
    def fail(*_):
        raise OSError("broken")

    async def main():
        total = await borrow(client)
        with monkeypatch.context() as patch:
            patch.setattr(client._loop.cluster, "send_message", fail)
            with pytest.raises(OutcomeUnknown, match="broken"):
                await add(client)
        assert await add(client) == total + 1

    run(main())


def test_close_ends_the_pending_request_while_an_asyncio_loop_runs_the_clients_io(client):
    async def main():
        await borrow(client)
        epoll, future = client._runner.loan._epoll, add(client)
        client.close()
        assert future.done()
        with pytest.raises(Unavailable):
            await add(client)
        await asyncio.sleep(0)
        assert epoll.closed

    run(main())


def test_asyncio_loop_on_a_main_thread_with_signal_handlers_does_not_take_over_the_clients_io(client):
    async def main():
        for _ in range(30):
            await add(client)

    before = signal.signal(signal.SIGUSR1, lambda *_: None)
    try:
        asyncio.run(main())
    finally:
        signal.signal(signal.SIGUSR1, before)
    assert client._runner.loan._epoll is None
