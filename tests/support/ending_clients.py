"""The clients of all packages, as the program in `support.endings` uses them."""

import asyncio
import contextlib
import os
import signal
import sqlite3
import sys
import threading
from functools import partial

import raftplug_sqlite
from raftplug_kv import KV
from raftplug_primitives import AsyncLock, AsyncQueue, Counter, Election, Lock, Queue
from raftplug_queue import AsyncJobs, Jobs

import raftplug
from raftplug import Client
from raftplug.errors import Unavailable

LONG_S = 3600  # A TTL so long that nothing expires during a test.


class Mailer(raftplug.Replicated):
    def __init__(self):
        self.sent = 0

    @raftplug.replicated
    def send(self) -> None:
        self.sent += 1
        raftplug.logged.emit(self.sent)


MACHINES = ("kv", "primitives", "queue", "sqlite")  # Each runs in a group of its name, and `Mailer` in "mailer".
CALLS = ("client", "proxy", "outbox", "kv", "lease", "watch", "mirror", "primitives", "queue", "sqlite", "new client")


class Clients:
    """A client of each group, with a lease, a mirror, locks and an open transaction."""

    def __init__(self, url, name, has_outage):
        self.name, self.has_outage = name, has_outage
        self.clients = clients = {group: Client(url, group) for group in (*MACHINES, "mailer")}
        kv, mailer = KV(clients["kv"]), raftplug.proxy(Mailer, clients["mailer"])
        key = name.encode()
        revision = kv.put(key, b"1", kv.grant(LONG_S).id)
        self.sql = raftplug_sqlite.connect(clients["sqlite"])
        self.sql.execute("INSERT INTO names VALUES (?)", [name])
        Lock(clients["primitives"], f"{name} kept", LONG_S).acquire()
        Election(clients["primitives"], f"{name} released", ttl=LONG_S, release_on_close=True).campaign()
        Queue(clients["primitives"], name).put("item")
        Jobs(clients["queue"], name).put("job", ttr=LONG_S)
        self.calls = {
            "client": clients["kv"].info,
            "proxy": mailer.send,
            "outbox": raftplug.outbox(mailer).backlog,
            "kv": partial(kv.get, key),
            "lease": partial(kv.grant, LONG_S),
            "watch": lambda: next(iter(kv.watch(key, revision=revision))),
            "mirror": partial(kv.mirror(key).refresh, None),
            "primitives": Counter(clients["primitives"], name).add,
            "queue": Jobs(clients["queue"], name).stats,
            "sqlite": partial(self.sql.execute, "INSERT INTO names VALUES ('other')"),
            "new client": lambda: Client(url, "kv").info(),
        }

    def use(self, when):
        for what, call in self.calls.items():
            try:
                call()
                outcome = "works"
            except (Unavailable, sqlite3.OperationalError):
                outcome = "refuses"
            os.write(1, f"{when}: {what} {outcome}\n".encode())

    def commit(self):
        self.sql.commit()

    def close(self):
        for client in self.clients.values():
            client.close()

    def survivors(self):
        """Return objects that use the clients while they are freed.  Also start a daemon thread that awaits a lock."""
        client = self.clients["primitives"]
        waiter = Lock(client, f"{self.name} kept", LONG_S, release_on_close=True)
        threading.Thread(target=_wait_for, args=(waiter, "close" in sys.argv[1]), daemon=True).start()
        while len(waiter.contenders()) < 2:
            pass

        def rows():
            with Lock(client, f"{self.name} generator"):
                yield

        half_read = rows()
        next(half_read)
        return half_read, _Destructor(self)

    def leave_work_behind(self, closes=False):
        """Cancel calls whose requests are in flight, so that their cleanup has only just begun."""
        asyncio.run(self._cancel_calls(closes))

    async def _cancel_calls(self, closes):
        primitives, queue = self.clients["primitives"], self.clients["queue"]
        async with contextlib.AsyncExitStack() as stack:
            for client in self.clients.values() if closes else ():
                await stack.enter_async_context(client)
            job = await AsyncJobs(queue, self.name, ttl=600).reserve()
            if self.has_outage:
                os.kill(int(os.environ["SERVER_PID"]), signal.SIGSTOP)
            else:
                await _cancel_at("consume", primitives, AsyncQueue(primitives, self.name).get())
            await _cancel_at("acquire", primitives, AsyncLock(primitives, f"{self.name} cancelled", LONG_S).acquire())
            await _cancel_at("release", queue, job.release())


class _Destructor:
    def __init__(self, clients):
        self.clients = clients

    def __del__(self):
        self.clients.use("destructor")
        self.clients.sql.close()
        self.clients.close()


def _wait_for(lock, is_closed_by_hand):
    """Wait for a lock.  Only `close` may end the wait: at interpreter exit, the error would print a traceback."""
    with contextlib.suppress(*[Unavailable] if is_closed_by_hand else []):
        lock.acquire()
        os.write(1, b"the waiter went on\n")


async def _cancel_at(op, client, call):
    """Run a call, and cancel it as soon as it has proposed the operation `op`."""
    task, propose = asyncio.ensure_future(call), client.propose_async

    def propose_and_cancel(transition, *arguments):
        future = propose(transition, *arguments)
        if transition["op"] != op:
            return future
        del client.propose_async
        task.cancel()
        # asyncio delivers a cancellation only if the task suspends, so withhold the reply until it has.
        reply = raftplug.Future()
        task.get_loop().call_soon(future.when_done, partial(_copy_outcome, reply))
        return reply

    client.propose_async = propose_and_cancel
    await asyncio.wait([task])
    assert task.cancelled()


def _copy_outcome(target, source):
    if error := source.exception(0):
        target.set_exception(error)
    else:
        target.set_result(source.result(0))
