"""Tests when `raftplug node` collects garbage.  `Collector` runs on real heaps, each in a process of its own."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from raftplug import Settings, keyed, objects
from raftplug.cli.commands.node.collector import Need
from raftplug.cli.commands.node.memory import Heap
from raftplug.node.monitoring.footprint import Footprint
from support.carts import Cart
from support.deployment import Deployment

MIB = 1 << 20
Carts = keyed(Cart)
needs_resident_size = pytest.mark.skipif(not Path("/proc/self/statm").exists(), reason="it needs Linux")

# A program calls `tick` where a node would wait, and sets `footprint` to what a node would report.
PROGRAM = """
import gc, json, sys, time
from raftplug.cli.commands.node import collector, memory
from raftplug.node.monitoring.footprint import Footprint

memory.tune()
MIB, footprint, peak, full, records = 1 << 20, Footprint({}), [0], [], []
gc.callbacks.append(lambda phase, info: phase == "stop" and info["generation"] == 2 and full.append(1))
gc.collect()
full.clear()
def start(election_timeout_ms=10**6, has_listeners=False):
    global tick
    own = collector.Collector(lambda: footprint, election_timeout_ms, has_listeners=has_listeners)
    own.start()
    def tick():
        peak.append(memory.resident_bytes())
        own.run()

def cycle(size):
    (order := []).extend([order, b"x" * size])
    return order

def grow(count, reports=True):
    global footprint
    for _ in range(count // 20_000):
        records.extend([str(number)] for number in range(10, 20_010))
        footprint = Footprint({"a": 20 * len(records) * reports})
        tick()

def rewrite(count, size, rounds):
    orders = [cycle(size) for _ in range(count)]
    needed = memory.resident_bytes()
    for _ in range(rounds):
        gc.collect(1)  # The orders have lived for long.
        for part in range(10):
            orders[part::10] = [cycle(size) for _ in range(count // 10)]
            tick()
    return needed

def report(needed=0):
    print(json.dumps({"full": len(full), "growth": max(peak) / (needed or 1)}))
"""


def run(steps):
    """Return the number of full collections and the heap's peak, and the warnings."""
    done = subprocess.run([sys.executable, "-c", PROGRAM + steps], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout), done.stderr


@needs_resident_size
@pytest.mark.process
@pytest.mark.slow_cases
@pytest.mark.parametrize(
    "steps",
    [
        "start(); report(rewrite(100, 200_000, 30))",
        "start(); report(rewrite(150_000, 10, 12))",
        "start(); grow(400_000); report(rewrite(100, 400_000, 30))",
        "start(); needed = rewrite(100, 200_000, 1); gc.freeze(); rewrite(100, 200_000, 30); report(needed)",
        "footprint = None; start(); report(rewrite(100, 200_000, 30))",
    ],
    ids=["few large", "many small", "beside a large state", "frozen", "node does not answer"],
)
def test_heap_with_old_cycles_stays_near_twice_its_need_through_many_collections(steps):
    found, warnings = run(steps)
    assert found["full"] >= 3 and found["growth"] < 2.5 and not warnings


@needs_resident_size
@pytest.mark.process
@pytest.mark.slow_cases
@pytest.mark.parametrize(
    "load",
    [
        "footprint = footprint._replace(buffers=400 * MIB); log = b'x' * (400 * MIB); tick(); del log; tick()",
        "known, footprint = footprint, None; copy = [[*each] for each in records * 3]; tick(); tick()",
        "for _ in range(500): connection = cycle(MIB); tick(); del connection",
    ],
    ids=["burst", "snapshot is loading", "failed handshakes"],
)
def test_large_state_without_cycles_gets_no_full_collection(load):
    found, _ = run(f"start(); grow(200_000); full.clear(); grow(600_000)\n{load}\nreport()")
    assert found["full"] == 0


@needs_resident_size
@pytest.mark.process
@pytest.mark.slow
def test_buffers_of_a_listener_are_excused_beside_a_large_state_until_a_collection_has_found_old_garbage():
    grown = "start(has_listeners=True); grow(600_000); full.clear()\n"
    stalled, _ = run(grown + "unsent = b'x' * (520 * MIB); tick(); report()")
    assert stalled["full"] == 0
    leaking, _ = run(grown + "n = rewrite(100, 400_000, 25); peak.clear(); rewrite(100, 400_000, 25); report(n)")
    assert leaking["full"] >= 3 and leaking["growth"] < 2.5
    medium, _ = run("start(has_listeners=True); grow(200_000); report(rewrite(100, 400_000, 25))")
    assert medium["growth"] < 2.5


@pytest.mark.process
def test_small_heap_of_unknown_size_is_collected_periodically():
    unmeasured = "memory.resident_bytes = lambda: 0; collector._MIDDLE_S = -1; start(); tick(); assert not full\n"
    found, _ = run(unmeasured + "now = time.monotonic(); time.monotonic = lambda: now + 11; tick(); tick(); report()")
    assert found["full"] == 1


@pytest.mark.process
@pytest.mark.parametrize(
    ("load", "advice"),
    [("rewrite(50_000, 10, 4)", "by id"), ("grow(600_000, reports=False)", "state_sizes()")],
    ids=["cycles", "growth that is not reported"],
)
def test_collection_that_takes_over_half_an_election_timeout_is_logged_with_advice(load, advice):
    found, warnings = run(f"start(election_timeout_ms=1); {load}; report()")
    assert warnings.count("a full garbage collection paused the node for") == found["full"] > 0
    assert advice in warnings.splitlines()[-1]


@pytest.mark.process
def test_collection_that_frees_no_object_does_not_advise_avoiding_cycles():
    # The process seems to shrink, as it does when pages that were already free are released.
    _, warnings = run(
        "own = collector.Collector(lambda: footprint, 0, has_listeners=False); gc.collect()\n"
        "own._collect_old(memory.Heap(memory.Heap.measure().blocks, 1 << 40), footprint); report()"
    )
    assert "freed 0 objects" in warnings and "cycles" not in warnings


def test_growth_of_a_state_explains_no_more_than_the_same_share_of_the_heap():
    need = Need(Heap(1000, 100 * MIB), Footprint({"a": 99 * MIB, "b": 10_000 * MIB}))
    need.follow(Heap(9000, 900 * MIB), Footprint({"a": 109 * MIB, "b": 10_000 * MIB}))
    assert (need.blocks, need.resident) == (1100, 110 * MIB)


def test_need_rises_only_for_new_peaks_within_its_ratios_and_never_above_the_heap():
    need, huge = Need(Heap(1000, 100 * MIB), Footprint({})), Heap(10**6, 10**12)
    for footprint in Footprint({"a": MIB}, 10 * MIB), Footprint({"a": 0}), Footprint({"a": MIB}, 10 * MIB):
        need.follow(huge, footprint)
        assert (need.blocks, need.resident) == (2000, (100 + 16 + 20) * MIB)
    need.follow(Heap(2500, 150 * MIB), Footprint({"a": 100 * MIB}))
    assert (need.blocks, need.resident) == (2500, 150 * MIB)
    need.follow(Heap(1, 1), Footprint({"a": 200 * MIB}))
    assert (need.blocks, need.resident) == (2500, 150 * MIB)


def test_footprint_counts_reported_states_only_the_cached_keyed_objects_and_the_log_of_other_machines(tmp_path):
    groups = {"a": "kv", "b": f"{__name__}:Carts", "c": "support.deployment:Ledger"}
    options = {"machine_options": {"b": {"cache_objects": 2}}, "settings": Settings()}
    with Deployment(tmp_path, groups, peers=["n1"], **options) as site:
        node = site.start("n1").nodes["n1"]
        site.client("a").propose({"op": "put", "key": b"k", "value": bytes(100_000)})
        for key in "uvwxyz":
            objects(Cart, site.client("b"))[key].add("x" * 10_000)
        site.client("c").propose(bytes(50_000))
        footprint = node._footprint(60)
        assert footprint.states == pytest.approx({"a": 100_000, "b": 20_000, "c": 50_000}, rel=0.2)
        assert footprint.buffers == pytest.approx(210_000, rel=0.2)
        site.stop()
        assert node._footprint(60) is None
