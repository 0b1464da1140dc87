"""Tests for `traces.common_prefix`."""

from hypothesis import given
from hypothesis import strategies as st
from raftplug_kv.machine.traces import common_prefix

KEYS = st.lists(st.sampled_from(b"\0a\xff"), max_size=5).map(bytes)


@given(KEYS, KEYS)
def test_common_prefix_returns_the_longest_shared_prefix(one, other):
    assert common_prefix(one, other) == max(one[:size] for size in range(6) if other.startswith(one[:size]))
