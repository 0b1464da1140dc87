"""Digests and sizes depend only on the items; snapshot streams are bounded and read back whole."""

import tracemalloc
from random import Random

import msgpack
import pytest

from raftplug.kit.state import PIECE_BYTES, ItemSum, hashed, packed, read_stream, write_stream


def test_item_sum_digest_and_size_equal_a_recount_after_random_changes():
    random, items = Random(1), {}
    total = ItemSum(items.get, items.keys)
    for count in range(10):
        if count % 4 == 3:
            total.reset()
        total.add("unkeyed")
        for _ in range(random.randrange(1000)):
            total.note(key := random.randrange(600))
            items[key] = random.choice([None, 0, "é", [random.randbytes(5)]])
            if random.random() < 0.3:
                del items[key]
        total.remove("unkeyed")
        assert total.size() == sum(len(msgpack.packb(each)) for each in items.items())
        assert total.value() == sum(hashed(*each) for each in items.items())


SHAPES = {
    "many records": [b"x" * 1000] * 300,
    "one value": [b"x" * 300_000],
    "nested": [[{"a": [["€" * 1000] * 300], 1: None}], [], {}],
    "numbers": [dict.fromkeys(range(30_000), 0.5)],
    "empty": [],
}


@pytest.mark.parametrize("shape", SHAPES)
def test_write_stream_pieces_are_bounded_and_read_stream_accepts_other_boundaries(shape):
    pieces = list(write_stream(2, SHAPES[shape]))
    data = b"".join(pieces)
    assert max(map(len, pieces)) <= PIECE_BYTES
    assert data == b"".join(map(msgpack.packb, [{"layout": 2}, *SHAPES[shape]]))
    layout, records = read_stream((data[at : at + 997] for at in range(0, len(data), 997)), "m", 3)
    assert (layout, list(records)) == (2, SHAPES[shape])


def test_packed_encodes_a_large_record_in_bounded_memory():
    tracemalloc.start()
    try:
        assert sum(map(len, packed([{"key": ([b"x" * 100_000] * 500,)}]))) > 50_000_000
        assert tracemalloc.get_traced_memory()[1] < 5_000_000
    finally:
        tracemalloc.stop()


def test_read_stream_rejects_a_newer_layout_and_a_truncated_record():
    data = b"".join(write_stream(2, [[1, "text"]]))
    with pytest.raises(ValueError, match="m snapshot layout 2 is not supported"):
        read_stream([data], "m", 1)
    for cut in range(1, 7):
        with pytest.raises(ValueError, match="truncated"):
            list(read_stream([data[:-cut]], "m", 2)[1])


def test_read_stream_raises_only_value_error_for_random_bytes():
    random = Random(1)
    for _ in range(500):
        data = bytes(random.choices(b"\x00\x81\x82\x91\xa1\xc0\xc1\xc4\xd4\xff", k=random.randrange(9)))
        with pytest.raises(ValueError, match="snapshot"):
            read_stream([data], "m", 1)
