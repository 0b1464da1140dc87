"""Races the requests of one etcd watch stream with writes, compactions and a slow reader, from a seed, on virtual time.

Each watch must get each of its revisions once and in order, and never an event at or below a progress notification.
"""

import asyncio
import contextlib
import random
from dataclasses import dataclass, field

import msgpack
import pytest
from raftplug_kv import AsyncKV
from raftplug_kv.client import prefix_end
from raftplug_kv.etcd import Backend, Budget, Responses
from raftplug_kv.etcd.watches import Watches
from raftplug_kv.machine.machine import Machine

from raftplug.testing import VirtualCluster

PREFIXES = [b"a/", b"b/", b"a/1"]
KEYS = [b"a/1", b"a/2", b"b/1", b"c"]
LARGE = 300_000  # A few values of this size fill a response, so that catching up takes several.


@dataclass
class Watch:
    """What a client knows of one watch.  `reached` is the revision of its last event or progress notification."""

    prefix: bytes
    start: int
    reached: int = 0
    is_created: bool = False
    is_over: bool = False
    revisions: list = field(default_factory=list)


class Stream:
    """The client's end of a stream, which checks each response.  It is also the `Sink` that gRPC would provide."""

    def __init__(self, rng):
        self.rng, self.requests, self.watches = rng, asyncio.Queue(), {}
        self.is_stalled = False
        self.received = []  # Responses that `check` has yet to see.
        self.compactions = set()
        self.oldest_kept = set()  # Where each compaction cut the history at first, sparing some for lagging watches.

    def has_room(self):
        return not self.is_stalled

    def encode(self, response):
        return msgpack.packb(response)

    def send(self, response, id):
        (parts := msgpack.Unpacker()).feed(response + id)
        self.received.append({name: value for part in parts for name, value in part.items()})

    async def read(self, server):
        async def requests():
            while True:
                yield await self.requests.get()

        async for response, is_partial in server.responses(requests()):
            assert not is_partial
            self.received.append(dict(response))
            await asyncio.sleep(self.rng.choice([0, 0, 0.002, 0.03]))
            while self.is_stalled:
                await asyncio.sleep(0.01)

    def create(self, prefix, start):
        self.watches[id := len(self.watches) + 1] = Watch(prefix, start)
        options = {"key": prefix, "range_end": prefix_end(prefix), "start_revision": start, "prev_kv": True}
        self.requests.put_nowait({"op": "create", "watch_id": id, "progress_notify": id % 2 == 0, **options})

    def open(self):
        return {id: watch for id, watch in self.watches.items() if watch.is_created and not watch.is_over}

    def check(self):
        for response in self.received:
            id, revision = response.get("watch_id", 0), response["header"]["revision"]
            if response.get("created"):
                watch = self.watches[id]
                watch.is_created, watch.start = True, watch.start or revision + 1
            elif response.get("canceled"):
                self.watches[id].is_over = True
            elif response.get("events"):
                assert id in self.open()
                for event in response["events"]:
                    self.check_event(self.watches[id], event)
            else:
                for watch in self.open().values() if id == -1 else [self.watches[id]]:
                    assert revision >= watch.reached, "a progress notification has gone back"
                    watch.reached = revision
        self.received.clear()

    def check_event(self, watch, event):
        revision = event["kv"]["mod_revision"]
        assert revision > watch.reached, f"revision {revision} follows {watch.reached}"
        watch.reached = revision
        watch.revisions.append(revision)
        # A compaction drops the value that the oldest kept event replaced.
        if event["kv"]["version"] > 1 and not event.get("prev_kv"):
            assert revision in self.compactions | self.oldest_kept
            assert revision <= max(self.compactions)


async def race(cluster, machines, rng, has_sink):
    kv, stream, written = AsyncKV(cluster.client, 60), Stream(rng), {}
    backend = Backend(
        cluster.nodes[rng.choice(sorted(cluster.nodes))], "default", Responses(lambda v: v), Budget(print)
    )
    server = Watches(backend, requires_leader=False, sink=stream if has_sink else None)
    server.progress_s = 0.1

    async def write():
        key = rng.choice(KEYS)
        written[await kv.put(key, bytes(LARGE if rng.random() < 0.3 else 1))] = key

    async def keep_writing():
        for _ in range(100):
            await write()
            await asyncio.sleep(rng.random() / 100)

    for _ in range(30):
        await write()
    reader, writer = asyncio.create_task(stream.read(server)), asyncio.create_task(keep_writing())
    while not writer.done():
        newest = max(written)
        match rng.choices(["create", "resume", "progress", "cancel", "stall", "compact"], [2, 4, 8, 3, 2, 1])[0]:
            case "create":
                stream.create(rng.choice(PREFIXES), 0)
            case "resume":
                stream.create(rng.choice(PREFIXES), rng.randint(max(stream.compactions, default=2) - 1, newest + 3))
            case "progress":
                stream.requests.put_nowait({"op": "progress"})
            case "cancel" if stream.open():
                stream.requests.put_nowait({"op": "cancel", "watch_id": rng.choice(sorted(stream.open()))})
            case "stall":
                stream.is_stalled = not stream.is_stalled and rng.random() < 0.5
            case "compact" if newest - 20 > max(stream.compactions, default=0):
                stream.compactions.add(newest - 20)
                await kv.compact(newest - 20)
                stream.oldest_kept.add(max(machine._store.first for machine in machines))
        await asyncio.sleep(rng.choice([0, 0.001, 0.03]))
        stream.check()
    await writer
    stream.is_stalled = False
    await asyncio.sleep(20)
    stream.check()
    reader.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await reader

    assert any(watch.revisions for watch in stream.watches.values())
    for watch in stream.watches.values():
        last = watch.reached if watch.is_over else max(written)
        wanted = [each for each, key in written.items() if watch.start <= each <= last and key.startswith(watch.prefix)]
        assert watch.is_created and watch.revisions == wanted


@pytest.mark.sim
@pytest.mark.parametrize("has_sink", [True, False], ids=["gRPC", "HTTP"])
@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(2, 20))])
def test_each_watch_gets_each_revision_once_and_in_order_whatever_its_stream_requests(seed, has_sink):
    machines = []

    def new_machine():
        machines.append(Machine())
        return machines[-1]

    with VirtualCluster(new_machine) as cluster:
        cluster.run(race(cluster, machines, random.Random(seed), has_sink))


def test_progress_request_that_overtakes_a_catch_up_repeats_no_event():
    async def watch():
        kv, stream, events = AsyncKV(cluster.client, 60), Stream(random.Random(0)), asyncio.Queue()
        written = [await kv.put(b"a/1", bytes(LARGE)) for _ in range(12)]
        backend = Backend(cluster.nodes["n1"], "default", Responses(lambda value: value), Budget(print))

        async def requests():
            stream.create(b"a/", written[0])
            yield await stream.requests.get()
            await events.get()
            yield {"op": "progress"}

        async def read():
            async for response, _ in Watches(backend, requires_leader=False, sink=stream).responses(requests()):
                stream.received.append(dict(response))
                if response.get("events"):
                    events.put_nowait(None)
                if len(written) < 30:  # The store moves on while the client handles each response.
                    written.append(await kv.put(b"a/1", b""))
                    await asyncio.sleep(1)

        reader = asyncio.create_task(read())
        await asyncio.sleep(60)
        reader.cancel()
        assert any(response.get("watch_id") == -1 for response in stream.received)
        stream.check()
        assert stream.watches[1].revisions == written

    with VirtualCluster(Machine) as cluster:
        cluster.run(watch())


def test_only_the_event_at_the_compacted_revision_lacks_prev_kv():
    async def watch():
        kv, stream = AsyncKV(cluster.client, 60), Stream(random.Random(0))
        revisions = [await kv.put(b"a/1", b"%d" % number) for number in range(4)]
        await kv.compact(revisions[1])
        await asyncio.sleep(20)  # The nodes free the history in the background.
        stream.create(b"a/", revisions[1])
        backend = Backend(cluster.nodes["n1"], "default", Responses(lambda value: value), Budget(print))
        reader = asyncio.create_task(stream.read(Watches(backend, requires_leader=False, sink=stream)))
        await asyncio.sleep(1)
        reader.cancel()
        return ["prev_kv" in event for response in stream.received for event in response.get("events", ())]

    with VirtualCluster(Machine) as cluster:
        assert cluster.run(watch()) == [False, True, True]


def test_watch_that_lags_behind_a_compaction_lacks_prev_kv_only_in_the_oldest_kept_event():
    async def watch():
        kv, stream = AsyncKV(cluster.client, 60), Stream(random.Random(0))
        backend = Backend(cluster.nodes["n1"], "default", Responses(lambda value: value), Budget(print))
        stream.create(b"a/", 0)
        reader = asyncio.create_task(stream.read(Watches(backend, requires_leader=False, sink=None)))
        await asyncio.sleep(1)
        stream.is_stalled = True
        await kv.put(b"a/1", bytes(LARGE))  # The reader stalls after this event.
        await asyncio.sleep(1)
        stream.received.clear()
        # A compaction spares 1 MiB of history: here, the values that the last three writes replaced.
        revisions = [await kv.put(b"a/1", bytes(LARGE)) for _ in range(4)]
        await kv.compact(revisions[-1])
        await asyncio.sleep(1)
        stream.is_stalled = False
        await asyncio.sleep(1)
        reader.cancel()
        events = [event for response in stream.received for event in response.get("events", ())]
        assert [event["kv"]["mod_revision"] for event in events] == revisions
        return ["prev_kv" in event for event in events]

    with VirtualCluster(Machine) as cluster:
        assert cluster.run(watch()) == [False, True, True, True]
