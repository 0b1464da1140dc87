"""Rows that wait for their statement, or were read in advance, are seen, committed and undone like other ones."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftplug.classes.store import _ROWS_AT_ONCE, Row, Store, Table
from raftplug.errors import LocalFailure

OPS = st.sampled_from(["put"] * 6 + ["many", "large", "delete", "list", "commit", "undo", "close"] + ["prefetch"] * 4)


@given(st.lists(st.tuples(OPS, st.sampled_from("abc"), st.integers(1, 9)), min_size=10, max_size=40))
def test_a_table_behaves_like_a_dict(steps):
    store, rows, committed = Store(), {}, {}
    table = Table(store, "receipts")
    for op, key, due in steps:
        if op in ("put", "large", "many"):
            for each in map(str, range(_ROWS_AT_ONCE + 1)) if op == "many" else [key]:
                rows[each] = Row(due, 1, 2, bytes(40_000 if op == "large" else due))
                table.put(each, *rows[each])
        elif op == "delete":
            table.delete(key)
            rows.pop(key, None)
        elif op == "prefetch":
            table.prefetch([*"abc0"])
            continue
        elif op == "list":
            assert table.due(9, 99) == sorted(rows, key=lambda each: (rows[each].due, each))
        elif op == "commit":
            store.commit(b"")
            committed = dict(rows)
        else:
            getattr(store, op)()
            committed = committed if op == "undo" else {}
            rows = dict(committed)
        assert [*map(table.get, "abc0")] == [*map(rows.get, "abc0")]
    assert table.keys("", "", 99) == sorted(rows)


def test_small_rows_share_a_statement():
    store, statements = Store(), []
    (table := Table(store, "receipts")).put("first", None, 0, 0, b"")
    store._db.set_trace_callback(statements.append)
    for key in range(2 * _ROWS_AT_ONCE):
        table.put(str(key), None, 0, 0, b"")
    assert len(statements) == 2


def test_rows_that_are_read_in_advance_share_a_statement_unless_they_are_large():
    store, statements = Store(), []
    table = Table(store, "receipts")
    for key, size in ("a", 1), ("b", 2), ("large", 40_000):
        table.put(key, None, 0, 0, bytes(size))
    store._db.set_trace_callback(statements.append)
    store.run("SELECT 1")
    statements.clear()
    table.prefetch(["a", "b", "missing", "large"])
    assert [table.get("a").body, table.get("b").body, table.get("missing"), len(statements)] == [
        b"\0",
        b"\0\0",
        None,
        1,
    ]
    assert (len(table.get("large").body), len(statements)) == (40_000, 2)


def test_a_damaged_row_that_was_read_in_advance_is_not_believed():
    table = Table(store := Store(), "receipts")
    table.put("a", None, 0, 0, b"right")
    store.run("UPDATE receipts SET body = x'00'")
    table.prefetch(["a", "b"])
    with pytest.raises(LocalFailure, match="a row is damaged"):
        table.get("a")
