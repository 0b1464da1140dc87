"""`SortedFile` acts like a sorted dict and never returns corrupt data, and sort keys compare like their values."""

from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from itertools import product
from random import Random
from uuid import UUID

import msgpack
import pytest

from raftplug.classes.indexes import order, sorted_file
from raftplug.classes.indexes.sorted_file import Damaged, SortedFile


@pytest.fixture(autouse=True)
def small_blocks(monkeypatch):
    monkeypatch.setattr(sorted_file, "_PAGE_BYTES", 256)
    monkeypatch.setattr(sorted_file, "_CACHE_BYTES", 600)


def reopened(file, path):
    root = msgpack.unpackb(msgpack.packb(file.root()))
    file.close()
    return SortedFile(path, root)


@pytest.mark.parametrize("seed", range(4))
def test_sorted_file_agrees_with_a_dict_and_keeps_no_removed_name(tmp_path, seed):
    path, random, model, removed = tmp_path / "f", Random(seed), {}, set()
    file = SortedFile(path)
    for step in range(3_000):
        name = b"<%03d>" % random.randrange(400)
        value = random.choice([b"", b"", b"", b"<%03d" % random.randrange(400), b"z" * random.randrange(600)])
        if random.random() < (0.25 if step < 1_500 else 0.8):
            if name in model and step % 2:
                file.remove(name, model.pop(name))
            else:
                assert file.swap(name, None) == model.pop(name, None)
            removed.add(name)
        else:
            if name in model:
                assert (file.replace if step % 4 else file.swap)(name, value) == model[name]
            else:
                file.add(name, value)
            model[name] = value
        if step % 50 == 0:
            low, high = (b"<%03d>" % random.randrange(400) for _ in range(2))
            expected = sorted(item for item in model.items() if low <= item[0] < high)
            assert [*file.scan(low, high)] == expected == [*file.scan(low, high, descending=True)][::-1]
            assert file.count(low, high) == sum(value < low for _, value in expected)
        if step % 700 == 0:
            file = reopened(file, path)
    file.sync()
    stored = path.read_bytes() + msgpack.packb(file.root())
    assert [name for name in removed - model.keys() if name in stored] == []
    file.close()


def test_remove_is_not_misled_by_an_item_that_contains_the_bytes_of_another(tmp_path):
    file, decoy = SortedFile(tmp_path / "f"), msgpack.packb({b"b": b""})
    file.add(b"a", decoy)
    file.add(b"b", b"")
    file = reopened(file, tmp_path / "f")
    file.remove(b"b", b"")
    assert [*file.scan(b"", b"z")] == [(b"a", decoy)]
    file.close()


def test_sorted_file_reuses_the_pages_of_removed_names(tmp_path):
    file, sizes = SortedFile(tmp_path / "f"), []
    for first in range(0, 4_000, 1_000):
        for value in (b"", None):
            for number in range(first, first + 1_000):
                file.swap(b"%05d" % number, value)
        sizes.append((tmp_path / "f").stat().st_size)
    assert sizes[-1] <= sizes[0] + 2 * 256
    file.close()


@pytest.mark.parametrize("fault", ["flipped bit", "truncation", "lost write"])
def test_sorted_file_raises_instead_of_returning_damaged_data(tmp_path, fault):
    file = SortedFile(path := tmp_path / "f")
    for number in range(200):
        file.add(b"%03d" % number, b"old")
    file.sync()
    old = path.read_bytes()
    file.swap(b"100", b"new")
    file = reopened(file, path)
    damaged = {"flipped bit": path.read_bytes().replace(b"new", b"nev"), "truncation": old[:300], "lost write": old}
    path.write_bytes(damaged[fault])
    with pytest.raises(Damaged):
        list(file.scan(b"", b"\xff"))
    with pytest.raises(Damaged):
        file.verify(b"100")
    file.close()


NUMBERS = [0, 1, 9, 10, 11, 100, 10**99, 10**100, 10**101, 0.1, 0.5, 1.0, 1e-100, 1e-101, 5e-324, 1e308, float("inf")]
NUMBERS += map(Decimal, ["0.1", "0.50", "10.0", "1e99", "1e100", "1e-100", "1e-101", "0.00", "Infinity"])
NOON = datetime(2030, 1, 1, 12)


@pytest.mark.parametrize(
    "values",
    [
        [True, False, *NUMBERS, *(-each for each in NUMBERS)],
        ["", "\0", "\0\0", "\1", "a", "a\0", "a\0b", "ab", "é", "\uffff", "😀"],
        [b"", b"\0", b"\0\xff", b"\1", b"\xff", b"\xff\0", b"\xff\xff"],
        [(), (0,), (0, ""), (0, "", ()), (0, "a"), (1,), (-1, "b")],
        [date.min, NOON.date(), date.max],
        [datetime.min, NOON, datetime.max],
        [NOON.replace(hour=hour, tzinfo=zone) for hour in (12, 13) for zone in (UTC, timezone(timedelta(hours=1)))],
        [timedelta.min, timedelta(0), timedelta(microseconds=1), timedelta.max],
        [UUID(int=0), UUID(int=256), UUID(int=2**128 - 1)],
    ],
)
def test_sort_keys_compare_like_their_values_and_none_begins_another(values):
    for a, b in product(values, repeat=2):
        first, second = order.encode(a), order.encode(b)
        assert (first < second, second.startswith(first)) == (a < b, a == b), (a, b)
        assert order.encode(order.plain_value(a)) == first
