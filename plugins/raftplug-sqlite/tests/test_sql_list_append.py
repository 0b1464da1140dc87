"""The check in sql_list_append.py recognizes each kind of anomaly, and finds none at serializable levels."""

import pytest
from sql_list_append import Transaction, anomalies, run


def read(key, *numbers):
    return "read", key, numbers


def append(key, number):
    return "append", key, number


def committed(*operations):
    return Transaction(list(operations))


ANOMALIES = {
    "lost update": (
        "cycle",
        [committed(read("x"), append("x", 1)), committed(read("x"), append("x", 2))],
        {"x": (1, 2)},
    ),
    "write skew": (
        "cycle",
        [committed(read("x"), append("y", 1)), committed(read("y"), append("x", 2))],
        {"x": (2,), "y": (1,)},
    ),
    "read skew": (
        "cycle",
        [committed(append("x", 1), append("y", 2)), committed(read("x"), read("y", 2))],
        {"x": (1,), "y": (2,)},
    ),
    "interleaved writes": (
        "cycle",
        [committed(append("x", 1), append("x", 3)), committed(append("x", 2))],
        {"x": (1, 2, 3)},
    ),
    "intermediate read": ("cycle", [committed(append("x", 1), append("x", 2)), committed(read("x", 1))], {"x": (1, 2)}),
    "dirty read": ("impossible read", [Transaction([append("x", 1)], "failed"), committed(read("x", 1))], {}),
    "own write missed": ("impossible read", [committed(append("x", 1), read("x"))], {"x": (1,)}),
    "stored twice": ("duplicate", [committed(append("x", 1))], {"x": (1, 1)}),
    "never written": ("garbage", [], {"x": (1,)}),
    "stored despite a failure": ("aborted write", [Transaction([append("x", 1)], "failed")], {"x": (1,)}),
    "not stored": ("lost write", [committed(append("x", 1))], {}),
    "partly stored": ("lost write", [Transaction([append("x", 1), append("y", 2)], "unknown")], {"x": (1,)}),
}


@pytest.mark.parametrize("name", ANOMALIES)
def test_the_checker_reports_each_kind_of_anomaly(name):
    kind, history, final = ANOMALIES[name]
    [found] = anomalies(history, final)
    assert found.startswith(kind)


def test_the_checker_accepts_either_result_of_an_unknown_commit():
    history = [
        Transaction([read("x"), append("x", 1)], "unknown"),
        Transaction([read("x"), append("x", 2)], "unknown"),
        committed(read("x", 1), append("x", 3), read("x", 1, 3)),
    ]
    assert anomalies(history, {"x": (1, 3)}) == []


@pytest.mark.slow
@pytest.mark.process
@pytest.mark.parametrize(("level", "locking"), [("SERIALIZABLE", 0.2), ("SNAPSHOT", 0.2), ("READ COMMITTED", 1)])
def test_concurrent_transactions_are_serializable_while_nodes_are_killed_and_paused(level, locking):
    found, counts = run(level, seconds=0, locking=locking)
    assert found == []
    assert counts["committed"] > 200 and counts["long"] > 0
    assert locking < 1 or counts["locked in a failover"] > 0


@pytest.mark.slow
@pytest.mark.process
def test_the_check_finds_a_cycle_at_read_committed():
    [found], _ = run("READ COMMITTED", seconds=0, locking=0)
    assert found.startswith("cycle")
