"""Calls that wait in grpcio are counted, and share a batch."""

import asyncio
from itertools import pairwise

from hypothesis import given, settings
from hypothesis import strategies as st
from raftplug_grpc.bursts import Bursts, CallCounter


@settings(derandomize=True, deadline=None, database=None)
@given(st.lists(st.tuples(st.integers(0, 3), st.sampled_from([0, 1, 9, 70_000]))), st.lists(st.integers(0, 150)))
def test_calls_are_counted_however_the_bytes_are_cut(frames, cuts):
    data = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
    data += b"".join(size.to_bytes(3) + bytes([kind]) + b"\1" * (5 + size) for kind, size in frames)
    pieces = (data[start:end] for start, end in pairwise([0, *sorted(cuts), None]))
    assert sum(map(CallCounter().count, pieces)) == sum(kind == 1 for kind, _ in frames)


def test_a_burst_ends_with_its_last_call_or_when_it_is_full():
    async def main():
        bursts, held, sizes = Bursts(), [], []
        bursts.expected = 60
        for _ in range(61):
            if bursts.take():
                assert not any(each.done() for each in held)
                held.append(bursts.end())
            else:
                sizes.append(1 + sum(each.done() for each in held))
                held.clear()
        return sizes

    assert asyncio.run(main()) == [49, 11, 1]


def test_calls_that_never_arrive_are_forgotten():
    async def main():
        bursts, waits = Bursts(), 0
        bursts.expected = 1000
        while bursts.take():
            await bursts.end()
            bursts.expected += 1
            waits += 1
        return waits

    assert asyncio.run(main()) == 10
