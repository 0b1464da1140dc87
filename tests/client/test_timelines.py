"""Tests for a long-lived client's locks, leases, watches and mirrors across restores, recoveries and their reversal.

A *timeline* is one history of the cluster's data: the original, or a restored or recovered copy.
"""

import shutil

import pytest
from raftplug_kv import KV
from raftplug_primitives import Election, Lock
from raftplug_queue import Jobs

import raftplug
from raftplug import Client, Replicated, Settings
from raftplug.errors import RaftplugError
from raftplug.offline.recovery import recover
from raftplug.offline.restore import restore
from raftplug.transport.memory import MemoryCluster
from support.deployment import IDS, Deployment

pytestmark = pytest.mark.slow

GROUPS = {"kv": "kv", "primitives": "primitives", "queue": "queue"}
TTL = 3000  # No renewal is due during a test.
SETTLE_S = 25


class Board(Replicated):
    def __init__(self):
        self.text = ""

    @raftplug.replicated
    def write(self, text):
        self.text = text

    def show(self):
        return self.text


class Operator:
    """Starts one timeline after another, each in separate data directories, and writes the timeline's name into it."""

    def __init__(self, site, end):
        self.site, self.end, self.ids = site, end, {}

    def run(self, timeline, ids, **options):
        for id in list(self.site.nodes):
            (self.site.root / id).mkdir(exist_ok=True)  # For the pid that `kill` leaves.
            self.end(id)
        options["take_over"] = timeline in self.ids or (timeline == "restored" and "recovered" in self.ids)
        self.ids[timeline] = ids
        for id in ids:
            self.site.nodes[id] = self.site.launch(id, f"{timeline}/{id}", **options)
        self.site.sleep(5)
        self.sign(timeline)

    def sign(self, text):
        with Client(self.site.url, "kv") as kv, Client(self.site.url, "board") as board:
            KV(kv, timeout=60).put(b"a", text.encode())
            raftplug.proxy(Board, board, timeout=60).write(text)

    def back_up(self):
        """Back up every group, and stop n1 so that its directory can be recovered later."""
        for group in self.site.file["groups"]:
            self.site.client(group).backup(self.site.root / f"{group}.backup")
        self.site.sleep(1)
        self.site.stop("n1")
        self.ids["original"] = IDS[1:]

    def turn_to(self, timeline):
        root, options = self.site.root, {"cluster": "drill"} if timeline == "drill" else {}
        if timeline == "recovered":
            shutil.move(root / "original/n1", root / "recovered/n1")
            recover(root / "recovered/n1", "n1")
        elif timeline not in self.ids:
            restore(list(root.glob("*.backup")), root / timeline / "n1", id="n1", peers=["n1"])
            options["peers"] = ["n1"]
        elif timeline != "original":
            options["peers"] = ["n1"]
        self.run(timeline, self.ids.get(timeline, ["n1"]), **options)


def outcome(call):
    try:
        return call()
    except RaftplugError as error:
        return type(error).__name__


# Maps a sequence of timelines to what the client then reads, and what its mirrors show: a timeline or an error.
HISTORIES = {
    "restored": ("Unavailable", "restored"),
    "restored original": ("original", "original"),
    "restored again": ("Unavailable", "again"),
    "restored again restored": ("Unavailable", "restored"),
    "recovered": ("recovered", "recovered"),
    "recovered original": ("Unavailable", "original"),
    "recovered restored": ("Unavailable", "restored"),
    "drill": ("Unavailable", "Stale"),
    "drill original": ("original", "original"),
}


@pytest.mark.parametrize(
    ("history", "end"),
    [*((each, "stop") for each in HISTORIES), *((each, "kill") for each in HISTORIES if each.endswith("ed original"))],
)
def test_client_objects_neither_hang_nor_serve_stale_state_after_a_restore_or_recovery(tmp_path, history, end):
    settings = Settings(heartbeat_ms=400, election_timeout_ms=1000)
    with Deployment(tmp_path, {**GROUPS, "board": Board}, cluster="prod", settings=settings) as site:
        (tmp_path / "recovered").mkdir()
        operator = Operator(site, getattr(site, end))
        operator.run("original", IDS)
        kv, locks, board = KV(site.client("kv")), site.client("primitives"), raftplug.proxy(Board, site.client("board"))
        jobs = Jobs(site.client("queue"), ttl=TTL)
        older = Lock(locks, "older", ttl=TTL)
        older.acquire()
        operator.back_up()

        operator.sign("lost")
        lock, election, lease = Lock(locks, "lock", ttl=TTL), Election(locks, "election", ttl=TTL), kv.grant(TTL)
        lock.acquire()
        election.campaign()
        unrenewed = Lock(locks, "unrenewed", ttl=TTL, renew=False)
        unrenewed.acquire()
        jobs.put(b"job")
        job = jobs.reserve()
        keys, text = kv.mirror(b"a"), raftplug.mirror(board.show)
        waiter = Lock(site.client("primitives"), "lock", ttl=TTL)
        ended = {}
        for name, call in {
            "watch": lambda: next(kv.watch(b"a")),
            "wait": lambda: next(each for each in raftplug.watch(board.show) if each != "lost"),
            "observer": lambda: next(each for each in election.observe() if each is None),
            "waiter": waiter.acquire,
            "worker": jobs.reserve,
        }.items():
            site.clock.start(name, lambda name=name, call=call: ended.update({name: outcome(call)}))
        site.sleep(1)
        assert not ended

        for timeline in history.split():
            operator.turn_to(timeline)
            site.sleep(SETTLE_S)

        served, mirrored = HISTORIES[history]
        assert {
            "kv": outcome(lambda: kv.get(b"a").decode()),
            "proxy": outcome(board.show),
            "kv mirror": outcome(lambda: keys[b"a"].decode()),
            "class mirror": outcome(lambda: text.value),
            "ended": sorted(ended),
            "held": [each.lost.done() for each in (lock, election, lease, unrenewed, job._lease)].count(False),
            "older lock": older.is_held(),
        } == {
            "kv": served,
            "proxy": served,
            "kv mirror": mirrored,
            "class mirror": mirrored,
            "ended": ["observer", "wait", "waiter", "watch"] + ["worker"] * (history != "recovered"),
            "held": 0,
            "older lock": history == "recovered",
        }, ended
        if served != "Unavailable":
            kv.put(b"a", b"new")
            assert keys.refresh()[b"a"] == b"new" and Lock(locks, "new").acquire(timeout=5)


@pytest.mark.parametrize("timeline", ["restored", "recovered"])
def test_idle_lock_holder_loses_its_lock_after_a_restore_or_recovery(tmp_path, monkeypatch, timeline):
    monkeypatch.setattr(MemoryCluster, "is_metered", True)  # Like Redis, where an idle client rarely polls discovery.
    settings = Settings(heartbeat_ms=400, election_timeout_ms=1000)
    with Deployment(tmp_path, {**GROUPS, "board": Board}, cluster="prod", settings=settings) as site:
        (tmp_path / "recovered").mkdir()
        operator = Operator(site, site.stop)
        operator.run("original", IDS)
        operator.back_up()
        lock = Lock(site.client("primitives"), "lock", ttl=TTL)
        lock.acquire()
        site.sleep(3)

        operator.turn_to(timeline)
        site.sleep(SETTLE_S)

        assert lock.lost.done()
