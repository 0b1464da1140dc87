"""A batch of requests prefetches its rows with one SQL statement, which does not change the results."""

from random import Random

import pytest

from raftplug import codec
from raftplug.base.constants import SESSION_OPEN, TICK, TRANSITION
from raftplug.classes import calls
from raftplug.core import encode_open
from raftplug.errors import StateDamaged
from raftplug.machine.apply_context import Tick
from support.carts import Cart, Driven
from support.machines import FOREVER, applier, once, plainly

KEYS = [*"abcdefgh"]
ODD = [None, 7, {"key": 7, "call": 7}, {"key": "a", "call": {calls.ONCE: []}}, {"key": "a", "call": {calls.ONCE: [7]}}]


def filled(directory):
    carts = Driven(Cart, directory, cache_objects=1)
    for key in KEYS:
        carts.call(key, "add", "tea")
    carts.machine.checkpoint(carts.at.index, 1, b"note")
    return carts


def selects_of(carts):
    found = []
    carts.machine.store.file._db.set_trace_callback(lambda text: text.startswith("SELECT") and found.append(text))
    return found


def request(chance):
    key, call = chance.choice(KEYS[:4]), ["add", "tea"]
    keyed = {calls.ONCE: [chance.choice("xyz"), 60, call]}
    return chance.choice([{"key": key, "call": call}, {"key": key, "call": keyed}, {calls.DELETE: key}])


@pytest.mark.slow_cases
@pytest.mark.parametrize("seed", range(10))
def test_prefetching_does_not_change_the_results_of_requests(tmp_path, seed):
    chance, together, alone = Random(seed), filled(tmp_path / "together"), filled(tmp_path / "alone")
    for _ in range(8):
        requests = [*(request(chance) for _ in range(12)), *ODD]
        together.machine.expect(requests)
        for each in requests:
            assert together.outcome("apply", each) == alone.outcome("apply", each)
    assert together.machine.digest() == alone.machine.digest()


def test_batch_of_entries_loads_its_objects_with_one_select(tmp_path):
    carts = filled(tmp_path)
    subject = applier(carts.machine)
    subject.set_sealed(True)
    start = [(SESSION_OPEN, 1, encode_open(0)), (TICK, 1, Tick(1, 10**15, b"12345678", carts.at.version).encode())]
    subject.apply(1, start + [plainly({"key": "h", "call": ["add", "tea"]})] * 200, FOREVER, False)  # Runs grow.
    carts.read("a", "whole")
    selects, entries = (
        selects_of(carts),
        [once(1, at, {"key": key, "call": ["add", "tea"]}) for at, key in enumerate(KEYS)],
    )
    subject.apply(203, [*entries[1:7], (TRANSITION, 1, b"\xc1")], FOREVER, False)
    assert len(selects) == 1 and [carts.read(key, "count", "tea") for key in KEYS[1:7]] == [2] * 6


def test_short_runs_of_slow_entries_share_one_select(tmp_path):
    carts = filled(tmp_path)
    subject = applier(carts.machine)
    subject.set_sealed(True)
    subject.apply(1, [(TICK, 1, Tick(1, 10**15, b"12345678", carts.at.version).encode())], FOREVER, False)
    carts.read("a", "whole")
    selects = selects_of(carts)
    assert subject.run_length.entries < 4
    subject.apply(2, [plainly({"key": key, "call": ["add", "tea"]}) for key in KEYS[1:7]], FOREVER, False)
    assert len(selects) == 1


def test_batch_of_reads_loads_its_objects_with_one_select(tmp_path):
    carts = filled(tmp_path)
    subject, selects = applier(carts.machine), selects_of(carts)
    queries = [{"key": key, "call": ["count", "tea"]} for key in KEYS[:6]]
    looks = [lambda machine, query=query: machine.query(query) for query in queries]
    assert subject.answer_reads(looks, FOREVER, [*map(codec.encode, queries)]) == [(1, None)] * 6 and len(selects) == 1
    carts.machine.store.run("DROP TABLE objects")
    assert type(subject.answer_reads(looks, FOREVER, [*map(codec.encode, queries)])[0][1]) is StateDamaged
