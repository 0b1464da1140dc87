"""Three nodes on a virtual clock, and what happens to them in a year."""

from __future__ import annotations

import contextlib
import enum
import logging
import random
import sys
import time
from collections import Counter
from types import SimpleNamespace
from unittest import mock

from raftplug import Client, Settings, was_executed
from raftplug.testing import VirtualCluster
from year.model import Deadline, Effects

HOUR = 3600
DAY = 24 * HOUR
TIMEOUT_S = 3
"""The timeout of every call."""
CRASH_LOSES_S = 300
ELECTION_S = 5
MAX_SESSIONS = 3
SETTINGS = {
    "max_sessions": MAX_SESSIONS,
    "max_session_bytes": 16 << 10,
    "max_transition_bytes": 32 << 10,
    "history_bytes": 4 << 10,
    "snapshot_entries": 100,
    "keep_entries": 5,
    "min_free_disk_bytes": 0,
    "heartbeat_ms": 250,
    "election_timeout_ms": 1000,
    "scrub_interval_ms": 0,
}
_logger = logging.getLogger("search")


class Loss(enum.Enum):
    """The messages that an outage loses."""

    REPLIES = enum.auto()
    CLIENTS = enum.auto()
    ALL = enum.auto()


class World:
    """The cluster, the program's main client, and the model of both."""

    def __init__(self, cluster: VirtualCluster, settings: Settings, seed: int) -> None:
        self.cluster = cluster
        self.settings = settings
        self.now = cluster.now
        self.random = random.Random(seed)
        self.client = cluster.client
        self.effects = Effects()
        self.deadlines: list[Deadline] = []
        self.counts: Counter[str] = Counter()
        self.acts: list[str] = []
        self._names = 0
        self._log_base = 0

    def note(self, act):
        self.acts.append(act)
        _logger.info("%.3f s: %s", self.now(), act)

    def reach(self, bound, is_reached=True):
        self.counts[f"bound: {bound}"] += bool(is_reached)

    def new_name(self):
        self._names += 1
        return f"name-{self._names:05}"

    def new_client(self, **options):
        return Client(self.cluster.url, settings=self.settings, **options)

    def restart_client(self):
        self.note("new client")
        self.client.close()
        self.client = self.new_client()

    def observe(self):
        for id, node in self.cluster.nodes.items():
            assert node.failure is None, f"no node may exit, but {id} did: {node.failure}"
            codes = {each["code"] for each in node.status()["problem_details"]}
            assert "diverged" not in codes, f"no replica may diverge, but {id} reports {node.status()['problems']}"
        index = self.cluster.nodes["n1"]._runtime.loop.drivers["default"].raft.log.base_index
        self.reach("log since the last snapshot", index > self._log_base)
        self._log_base = index

    # -- calls ---------------------------------------------------------------------------------------------------------

    def write(self, call, may_raise=()):
        """Run `call(token)`, and return whether it was acknowledged.  An error outside `may_raise` fails the search."""
        token = self.effects.new()
        try:
            call(token)
        except may_raise as error:
            self.effects.failed(token, error)
            self.counts[f"call: {type(error).__name__}, executed: {was_executed(error)}"] += 1
            return False
        self.counts["call: acknowledged"] += 1
        return True

    # -- time ----------------------------------------------------------------------------------------------------------

    def expect(self, name, delay, has_happened):
        """Require that something happens `delay` seconds from now."""
        due = self.now() + delay
        self.deadlines.append(Deadline(name, due, due, has_happened))

    def sleep(self, seconds):
        """Advance the clock without a settling delay, which is safe while there is no fault for the nodes to notice."""
        with mock.patch.object(self.cluster._clock, "settle_us", 0):
            self.cluster.sleep(seconds)

    def rest(self, seconds):
        """Let time pass without calls, except just before and after each deadline."""
        self.note(f"{seconds / DAY:.1f} days")
        end = self.now() + seconds
        while self.now() < end:
            first = min(self.deadlines, key=lambda each: each.next_check(self.now()), default=None)
            until = min(first.next_check(self.now()), end) if first else end
            self.sleep(max(0.001, until - self.now()))
            if until < end and first.check(self.now()):
                self.deadlines.remove(first)
                self.counts[f"on time: {first.name}"] += 1

    def _excuse(self, seconds):
        """Extend all deadlines, since logged time may have fallen behind by this much."""
        for deadline in self.deadlines:
            deadline.latest += seconds

    # -- faults --------------------------------------------------------------------------------------------------------

    def change_leader(self):
        cluster = self.cluster
        leader = cluster.leader()
        way = self.random.choice(("transfer", "stop", "crash"))
        self.note(f"{way} {leader}")
        self.counts[f"fault: {way}"] += 1
        if way == "transfer":
            self.client.transfer_leadership(min(cluster.nodes.keys() - {leader}))
        else:
            if way == "stop":
                cluster.nodes.pop(leader).stop()
            cluster.restart(leader)
        cluster.leader()
        self._excuse(ELECTION_S + (CRASH_LOSES_S if way == "crash" else 0))

    @contextlib.contextmanager
    def outage(self):
        """Lose messages, from some point within the block's first call on.  The outage ends by itself."""
        loss = self.random.choice((Loss.REPLIES, *Loss))
        seconds = self.random.choice((0, 100, 100, 2 * HOUR, 9 * DAY))
        spared = self.random.choice((0, 0, 1, 2, 4))
        self.note(f"{loss} for {seconds} s after {spared}")
        self.counts[f"fault: outage of {loss.name.lower()}"] += 1
        hub = self.cluster._hub
        nodes = self.cluster.nodes
        usual_drop = hub.drop

        def drop(source, target, message):
            nonlocal spared
            is_affected = loss is Loss.ALL or target not in nodes or (loss is Loss.CLIENTS and source not in nodes)
            spared -= is_affected
            return is_affected and spared < 0

        def last():
            self.cluster.sleep(1)
            if seconds:
                self._skip(seconds, loss)
                hub.drop = drop
                self.cluster.sleep(1.5)
            hub.drop = usual_drop

        began = self.now()
        hub.drop = drop
        ending = self.cluster.spawn(last)
        yield
        ending.result()
        self.client.members()  # It waits for a leader.
        self.cluster.sleep(1)
        if loss is Loss.ALL:  # The group had no leader, and the last one could not hand over.
            self._excuse(self.now() - began + CRASH_LOSES_S)

    def _skip(self, seconds, loss):
        """Skip the middle of an outage.  Retries and elections keep the clock from jumping by itself."""
        clock = self.cluster._clock
        nodes = self.cluster.nodes
        end_us = clock.now_us() + seconds * 10**6
        if loss is Loss.ALL:
            clock._now_us = end_us
            return
        # A leader does not log a pause in which it had work.  So let the group rest, and stop before each deadline.
        self.cluster._hub.drop = lambda source, target, message: source not in nodes or target not in nodes
        while clock.now_us() < end_us:
            self.cluster.sleep(0.3)
            work_us = min(node._runtime.idle_until() for node in nodes.values())
            clock._now_us = max(clock.now_us(), min(end_us, work_us - 10_000))


@contextlib.contextmanager
def open_world(workload, seed, root):
    """Start a cluster for a class of workloads, with its small bounds."""
    settings = Settings(**SETTINGS, max_state_bytes=workload.quota)
    entropy = random.Random(f"entropy {seed}")  # Nonces seed the election timers, so with this a run repeats.
    patches = {"os.urandom": entropy.randbytes, "random._urandom": entropy.randbytes, "tempfile.tempdir": str(root)}
    with contextlib.ExitStack() as stack:
        for name, value in (patches | workload.bounds).items():
            stack.enter_context(mock.patch(name, value))
        cluster = stack.enter_context(VirtualCluster(workload.machine, settings, options=workload.options))
        virtual_time = SimpleNamespace(**vars(time) | {"monotonic": cluster.now, "sleep": cluster.sleep})
        for name, module in list(sys.modules.items()):  # Some clients of the plugins read the real clock.
            if name.startswith("raftplug_") and vars(module).get("time") is time:
                stack.enter_context(mock.patch.object(module, "time", virtual_time))
        world = World(cluster, settings, seed)
        stack.callback(lambda: world.client.close())
        world.sleep(10)  # The members agree on the version of their state machine.
        yield world
