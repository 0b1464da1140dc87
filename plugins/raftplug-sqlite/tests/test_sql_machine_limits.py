"""The limits of requests, results, steps and the database, each on both sides."""

import pytest
import sql_replica
from raftplug_sqlite.engine import MAX_ROW_BYTES, MAX_STEPS
from raftplug_sqlite.machine import Machine
from sql_oracle import execute
from sql_replica import insert

make, db, limit = sql_replica.make, sql_replica.db, sql_replica.limit


# -- requests ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("field", "good", "bad"),
    [
        ("steps", [1, MAX_STEPS], [0, MAX_STEPS + 1, 1.0]),
        ("last", [[1, 2]], [[1], b"12"]),
        (
            "statements",
            [[["", []]] * 2, []],
            [[["", []]] * 3, {}, [("", [])], [["", [], []]], [[b"", []]], [["", ""]]],
        ),
    ],
)
def test_a_field_is_accepted_up_to_its_limit_and_in_its_type_only(db, limit, field, good, bad):
    limit("operations.MAX_STATEMENTS", 2)
    for value in good:
        assert all("error" not in each for each in db.apply(**execute("select 1") | {field: value}))
    for value in bad:
        with pytest.raises(ValueError, match="must be"):
            db.apply(**execute("select 1") | {field: value})


def test_parameters_of_a_query_are_a_list_or_a_dict(db):
    with pytest.raises(ValueError, match="a list or a dict"):
        db.query("select ?", parameters="a")


def test_another_sqlite_is_accepted_only_by_the_right_option(make):
    with pytest.raises(ValueError, match="unknown option 'accept'"):
        make(accept="3.40.1")
    db = make(accept_sqlite="3.40.1")
    for db.at.version in (304000101, Machine.version + 1):
        assert db.errors("select 1") == [None]


# -- limits ------------------------------------------------------------------------------------------------------------


def test_results_are_limited_to_the_byte_with_their_column_names(db, limit):
    limit("engine.MAX_RESULT_BYTES", 6)  # Packed, the column takes four bytes and the row two.
    assert db.errors("select 1 as a") == db.errors("select 1 as abc where 0") == [None]
    assert db.errors("select 1 as ab") == ["ValueError"]
    assert db.errors("select 1 as abcd where 0") == ["Refused"]


def test_the_rows_of_a_query_are_not_limited_as_those_of_a_write(db, limit):
    limit("engine.MAX_RESULT_BYTES", 20)
    assert db.query("select zeroblob(100) as a")["rows"] == [[bytes(100)]]


def test_a_wide_result_does_not_raise_the_limit_of_a_value(db):
    db(f"create table wide({', '.join(f'c{n}' for n in range(40))})", "insert into wide default values")
    assert db.errors(f"select *, length(zeroblob({MAX_ROW_BYTES + 1})) from wide") == ["TooBigError"]


def test_preparing_a_statement_has_its_own_limit_of_steps(db, limit):
    db("create table s(a, b, c)", *(f"create index i{n} on s(a, b, c)" for n in range(40)))
    conditions = " and ".join(f"s{n}.{column} = 1" for n in range(30) for column in "abc")
    sql = f"select 1 from {', '.join(f's s{n}' for n in range(30))} where {conditions}"
    assert db.errors(sql, steps=1) == [None]
    limit("engine._PREPARE_STEPS", 0)
    assert db.errors(f"{sql} -- not cached") == ["InterruptError"]


def test_reading_the_schema_again_takes_no_steps_of_a_call(db):
    ticket = db.begin()
    db(*(f"create table t{n}(a)" for n in range(200)), ticket=ticket)
    db("create table undone(a)", insert(1), ticket=ticket)
    assert db.errors("select * from t", steps=1, ticket=ticket) == [None]


def test_a_quota_can_be_lifted(db):
    for db.at.max_state_bytes, error in ((20_000, "FullError"), (0, None)):
        assert db.errors(insert("zeroblob(50000)")) == [error]


def test_a_database_that_vacuums_itself_below_its_quota_cannot_grow_again(db):
    db.load(f"pragma auto_vacuum=1; create table t(a); {insert('zeroblob(90000)')}")
    db.at.max_state_bytes = 30_000
    results = db.batch(execute("delete from t"), execute(insert("zeroblob(50000)")))
    assert [each[0].get("error") for each in results] == [None, "FullError"]


def test_a_transaction_ends_when_its_statements_are_too_large(db, limit):
    ticket = db.begin()
    db(insert(2), ticket=ticket)
    limit("writer.MAX_JOURNAL_BYTES", 2 * db.machine._writer.journal.size)
    assert [db.errors(insert(value), ticket=ticket) for value in (3, 4)] == [[None], ["TooBigError"]]
    assert db.apply("commit", ticket=ticket)["error"] == "Ended" and db.values() == [1]


def test_a_staged_file_is_limited_by_the_quota(db):
    db.at.max_state_bytes, ticket = 10, db.begin()
    errors = [db.apply("stage", ticket=ticket, data=bytes(size)).get("error") for size in (10, 1, 1)]
    assert errors == [None, "FullError", "Ended"]
