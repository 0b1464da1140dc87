"""The cache of keyed objects is bounded in memory, and does not prolong garbage collections."""

from unittest.mock import Mock

import pytest

from raftplug.classes.keyed.cache import Cache, Loaded
from raftplug.classes.tracking import collector
from raftplug.runtime import overhead
from support.carts import Cart, Driven


def fill(cache, count, size):
    """Add `count` objects, and return how many of them stay cached."""
    keys = [str(number) for number in range(count)]
    for key in keys:
        cache.add(key, Loaded((), 0, 0, None, size))
    return sum(map(cache.has, keys))


@pytest.mark.slow_cases
@pytest.mark.parametrize(
    ("options", "size", "kept"),
    [({}, 1, 65_536), ({}, 1024, 16_384), ({"cache_objects": 70}, 1, 70), ({"cache_bytes": 2560}, 1, 10)],
)
def test_cache_is_bounded_only_by_bytes_unless_cache_objects_is_set(tmp_path, monkeypatch, options, size, kept):
    monkeypatch.setattr(collector, "note", Mock())
    made = Mock(wraps=Cache)
    monkeypatch.setattr("raftplug.classes.keyed.machine.Cache", made)
    Driven(Cart, tmp_path, **options).machine.close()
    assert fill(Cache(*made.call_args.args), kept + 5, size) == kept


def test_removing_an_object_that_changed_size_frees_all_its_cache_bytes():
    cache = Cache(99, 2560, Mock())
    loaded = Loaded((), 0, 0, None, 100)
    cache.add("changing", loaded)
    for growth in (50, 1000, -1100, 700):
        loaded.size += growth
        cache.mark_changed("changing", loaded, growth)
    cache.remove("changing")
    assert fill(cache, 20, 1) == 10


def test_large_cache_reports_its_object_count_to_the_garbage_collector_tuning(monkeypatch):
    monkeypatch.setattr(collector, "note", note := Mock())
    cache = Cache(1 << 40, 16 << 20, Mock())
    fill(cache, 10_000, 100)
    state, objects, is_exact = note.call_args.args
    assert state is cache and objects >= collector.LARGE and is_exact


def test_time_spent_saving_the_cache_is_added_to_the_overhead_counter(monkeypatch):
    monkeypatch.setattr(overhead, "perf_counter_ns", Mock(side_effect=[100, 170]))
    before = overhead.total.ns
    cache = Cache(9, 9_000, Mock())
    cache.mark_changed("a", Loaded((), 0, 0, None, 1), 0)
    cache.save_all()
    assert overhead.total.ns - before >= 70  # A garbage collection would add to it.
