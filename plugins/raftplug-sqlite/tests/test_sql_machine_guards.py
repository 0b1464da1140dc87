"""The refusals, limits and edge cases of the machine, each on both sides of its condition."""

import contextlib
import tempfile
from concurrent.futures import Future
from pathlib import Path

import apsw
import pytest
from raftplug_sqlite.engine import MAX_ROW_BYTES, MAX_STEPS, STRIDE, Engine
from raftplug_sqlite.functions import Functions
from raftplug_sqlite.machine import Machine
from raftplug_sqlite.turns import LEASE_US
from sql_oracle import execute
from sql_statements import COUNT

from raftplug import ApplyContext, Wait
from raftplug.errors import LocalFailure

CHILD = "create table c(a references t(a) {})"


class Replica:
    """A machine whose table `t(a unique)` has the row 1."""

    def __init__(self, directory, version, **options):
        self.directory = Path(tempfile.mkdtemp(dir=directory))
        self.machine, self.at = Machine(self.directory, "n", options), ApplyContext()
        self.at.version = version
        self("create table t(a unique)", "insert into t values(1)")

    def apply(self, op, **fields):
        self.at.index += 1
        return self.machine.apply_at({"op": op, **fields}, self.at)

    def batch(self, *transitions):
        self.at.indexes = range(self.at.index + 1, self.at.index + 1 + len(transitions))
        self.at.index += len(transitions)
        return self.machine.apply_batch_at(list(transitions), self.at)

    def __call__(self, *statements, **fields):
        return self.apply(**execute(*statements, **fields))

    def errors(self, *statements, **fields):
        return [each.get("error") for each in self(*statements, **fields)]

    def ask(self, op, **fields):
        answer = self.machine.query({"op": op, **fields})
        return answer.result(60) if isinstance(answer, Future) else answer

    def query(self, sql, **fields):
        return self.ask("query", **{"sql": sql, "parameters": [], "steps": 10**6, **fields})

    def values(self, **fields):
        return [a for (a,) in self.query("select a from t order by a", **fields)["rows"]]

    def begin(self, **fields):
        return self.apply("begin", **fields)["ticket"]

    def tick(self, time_us):
        self.at.time_us = time_us
        self.machine.tick(self.at)

    def reload(self):
        self.machine.load_snapshot(1, 1, list(self.machine.stream_snapshot(1, 1)))

    def load(self, sql, damage=bytes):
        with contextlib.closing(apsw.Connection(":memory:")) as local:
            local.execute(sql).fetchall()
            data = damage(local.serialize("main"))
        ticket = self.begin()
        return self.apply("stage", ticket=ticket, data=data) or self.apply("replace", ticket=ticket)


@pytest.fixture(params=[1, Machine.version], ids=["revision 1", "newest revision"])
def make(tmp_path, monkeypatch, request):
    monkeypatch.chdir(tmp_path)
    made = []
    yield lambda **options: made.append(Replica(tmp_path, request.param, **options)) or made[-1]
    for each in made:
        each.machine.close()


@pytest.fixture
def db(make):
    return make()


@pytest.fixture
def limit(monkeypatch):
    return lambda name, value: monkeypatch.setattr(f"raftplug_sqlite.{name}", value)


def insert(value):
    return f"insert into t values({value})"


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


# -- turns -------------------------------------------------------------------------------------------------------------


def test_a_transaction_excludes_all_other_writers_until_it_ends(db):
    first, second, third = (db.apply("begin") for _ in range(3))
    assert (first["ready"], second["ready"]) == (True, False)
    first, second, third = (each["ticket"] for each in (first, second, third))
    db(insert(2), ticket=first)
    assert (db(insert(3))["error"], db(insert(3), ticket=second)["error"]) == ("Busy", "Ended")
    assert db.query("select 1", ticket=second)["error"] == "Ended"
    assert db.apply("rollback", ticket=third) == db.apply("rollback", ticket=third) == {}
    assert isinstance(db.ask("turn", ticket=second), Wait)
    assert db.ask("turn", ticket=first) is db.ask("turn", ticket=third) is True
    assert db.apply("commit", ticket=first) == {} and db.ask("turn", ticket=second) is True
    assert db.values(ticket=second) == [1, 2]


def test_a_ticket_that_has_ended_writes_nothing_into_a_free_database(db):
    ticket = db.begin()
    db(insert(2), ticket=ticket)
    db.apply("rollback", ticket=ticket)
    assert db(insert(3), ticket=ticket)["error"] == "Ended" and db.values() == [1]


def test_a_ticket_for_one_call_blocks_no_other_call_and_ends_with_its_own(db):
    ticket = db.begin(single=True)
    assert db.errors(insert(2)) == db.errors(insert(3), ticket=ticket) == [None]
    assert db.values() == [1, 2, 3] and db.machine.due() is None


def test_a_transaction_without_statements_commits(db):
    assert db.apply("commit", ticket=db.begin()) == {}


def test_the_line_of_transactions_is_limited(db, limit):
    limit("machine.MAX_TICKETS", 2)
    assert [db.apply("begin").get("error") for _ in range(3)] == [None, None, "Busy"]


def test_a_renewal_extends_a_lease_and_names_the_tickets_that_have_ended(db):
    db.tick(5)
    ticket = db.begin()
    db.tick(LEASE_US + 4)
    assert db.apply("renew", tickets=[ticket, 999]) == [999]
    assert db.machine.due() == 2 * LEASE_US + 4


@pytest.mark.parametrize(("patience", "turn"), [(0, LEASE_US), (7, 7), (2 * LEASE_US, LEASE_US)])
def test_a_holder_gives_way_after_its_patience_only_if_another_waits(db, patience, turn):
    db.begin(patience=patience)
    assert db.machine.due() == LEASE_US
    db.at.time_us = 3
    db.begin()
    db.apply("rollback", ticket=db.begin())
    assert db.machine.due() == turn


# -- batches -----------------------------------------------------------------------------------------------------------


def test_a_batch_gives_what_its_entries_give_one_by_one(make):
    one, other = make(), make()
    for db in (one, other):
        db(CHILD.format(""))
    orphan, ticket = "insert into c values(9)", one.at.index + 7
    log = [
        execute(orphan, foreign_keys=False),
        execute(orphan),
        execute("insert into t values(random()) returning a"),
        {"op": "unknown"},
        execute("insert into t values(random()) returning a"),
        execute(orphan, foreign_keys=False),
        {"op": "begin"},
        execute(insert(2), ticket=ticket),
        {"op": "commit", "ticket": ticket},
    ]
    together = one.batch(*log)
    assert isinstance(together.pop(3), ValueError)
    for transition in log:
        if transition["op"] == "unknown":
            other.at.index += 1
        else:
            assert together.pop(0) == other.apply(**transition), transition
    assert one.machine.digest() == other.machine.digest()


@pytest.mark.parametrize("loaded", [False, True])
def test_a_later_entry_of_a_batch_cannot_mend_a_deferred_constraint(db, loaded):
    child = CHILD.format("deferrable initially deferred")
    db.load(f"create table t(a unique); {child}") if loaded else db(child)
    first, second = db.batch(execute("insert into c values(9)"), execute(insert(9)))
    assert (first[0].get("error"), second[0].get("error")) == ("ConstraintError", None)


def test_short_calls_share_one_commit(db, monkeypatch):
    db(CHILD.format("deferrable initially deferred"))
    controls, control = [], Engine.control
    monkeypatch.setattr(Engine, "control", lambda self, sql: controls.append(sql) or control(self, sql))
    db.batch(*(execute(insert(value), foreign_keys=False) for value in (2, 3)))
    assert controls.count("COMMIT") == 1
    db("drop table c")
    controls.clear()
    db.batch(*(execute(insert(value)) for value in (4, 5)))
    assert controls.count("COMMIT") == 1


@pytest.mark.parametrize(
    ("sql", "steps", "is_shared"),
    [
        ("select 1", 2000, True),
        ("select 1", 1999, False),
        ("pragma user_version", 10**6, False),
        ("create table x(a)", 10**6, False),
        (COUNT.format(1000) + "select count(*) from r", 10**6, False),
    ],
)
def test_only_short_statements_about_rows_with_steps_to_spare_share_a_commit(
    db, monkeypatch, limit, sql, steps, is_shared
):
    limit("writer._SHARED_STEPS", 5000)
    controls, control = [], Engine.control
    monkeypatch.setattr(Engine, "control", lambda self, sql: controls.append(sql) or control(self, sql))
    results = db.batch(execute(insert(2)), execute(sql, steps=steps), execute())
    assert "error" not in results[1][0] and results[2] == []
    assert (controls.count("COMMIT") == 1) == is_shared


@pytest.mark.parametrize("cached", [False, True])
def test_the_limit_of_steps_does_not_depend_on_cached_statements(db, cached):
    sql = COUNT.format(400) + "select count(*) from r"
    if cached:
        db(sql)
    steps = [each for each in range(500, 12_000, 500) if db.errors(sql, steps=each) == [None]]
    ticket = db.begin()
    assert steps[0] % STRIDE == 0, "a statement may spend its last step"
    assert db.errors(sql, steps=steps[0], ticket=ticket) == [None]
    assert db.errors(sql, steps=steps[0] - 500, ticket=ticket) == ["InterruptError"]


# -- errors within a call ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("inside", [False, True])
@pytest.mark.parametrize(
    ("atomic", "errors", "values"),
    [(True, [None, "ConstraintError"], [1]), (False, [None, "ConstraintError", None], [1, 2, 3])],
)
def test_an_error_undoes_an_atomic_call_and_only_its_statement_otherwise(db, inside, atomic, errors, values):
    ticket = db.begin() if inside else 0
    assert db.errors(insert(2), insert(1), insert(3), atomic=atomic, ticket=ticket) == errors
    assert db.errors(insert(4), insert(5), ticket=ticket) == [None, None]
    assert not inside or db.apply("commit", ticket=ticket) == {}
    assert db.values() == [*values, 4, 5]


@pytest.mark.parametrize("atomic", [False, True])
def test_nothing_runs_after_an_error_that_ends_the_transaction(db, atomic):
    ticket = db.begin()
    statements = insert(2), "insert or rollback into t values(1)", insert(3)
    assert db.errors(*statements, atomic=atomic, ticket=ticket) == [None, "ConstraintError"]
    assert db.apply("commit", ticket=ticket)["error"] == "Ended" and db.values() == [1]


@pytest.mark.parametrize(("sql", "error"), [("select ?", "BindingsError"), ("explain select 1", "Refused")])
def test_a_statement_that_never_started_leaves_the_transaction_open(db, sql, error):
    ticket = db.begin()
    db(insert(2), ticket=ticket)
    assert db.errors(sql, ticket=ticket) == [error]
    assert db.apply("commit", ticket=ticket) == {} and db.values() == [1, 2]


def test_a_savepoint_needs_a_transaction_and_a_call_that_is_not_guarded(db):
    assert db.errors("savepoint s") == ["Refused"]
    ticket = db.begin()
    assert db.errors("select 1", "savepoint s", ticket=ticket) == [None, "Refused"]
    assert db.errors("release call", ticket=ticket) == ["SQLError"]
    assert db.errors("savepoint s", ticket=ticket) == [None]
    assert db.errors(insert(2), "rollback to s", atomic=False, ticket=ticket) == [None, None]
    assert db.values(ticket=ticket) == [1]


def test_a_missing_parameter_and_the_limit_of_steps_are_named(db):
    assert db(["select :x", {}])[0]["message"] == "no value was given for the parameter 'x'"
    assert "limit of steps" in db(COUNT.format(10**6) + "select count(*) from r", steps=10**4)[0]["message"]
    db.at.max_state_bytes = 20_000
    assert "max_state_bytes" in db(insert("zeroblob(50000)"))[0]["message"]


def test_the_last_rowid_and_changes_pass_over_reads(db):
    ask = "select last_insert_rowid(), changes()"
    results = db(ask, insert("2), (3"), "select 1", insert(1), ask, ask, atomic=False, last=[7, 8])
    changes = 2 if db.at.version == 1 else 0  # In SQLite, a failed statement has changed no row.
    assert [results[each]["rows"] for each in (0, 4, 5)] == [[[7, 8]], [[3, changes]], [[3, changes]]]
    assert results[2]["changes"] == 0
    assert db(insert("4), (5"), "select 1", ask)[-1]["rows"] == [[5, 2]]


# -- queries within a transaction --------------------------------------------------------------------------------------


@pytest.mark.parametrize("sql", [insert(3), "create table x(a)", "pragma user_version=1", "savepoint s"])
def test_a_query_changes_nothing_in_a_transaction(db, sql):
    ticket = db.begin()
    db(insert(2), ticket=ticket)
    assert db.query(sql, ticket=ticket)["error"] == "NotReadOnly"
    assert db.values(ticket=ticket) == [1, 2]


def test_explaining_a_write_changes_nothing_in_a_transaction(db):
    ticket = db.begin()
    db(insert("2), (3"), ticket=ticket)
    assert db.query(f"explain {insert(4)}", ticket=ticket)["rows"]
    assert db("select changes()", ticket=ticket)[0]["rows"] == [[2]]


@pytest.mark.parametrize("snapshot", [False, True])
def test_a_transaction_that_a_query_rolled_back_on_one_replica_is_rebuilt(db, monkeypatch, snapshot):
    ticket = db.begin()
    db(insert(2), ticket=ticket)
    with monkeypatch.context() as patch:
        patch.setattr(Engine, "run", lambda engine, *_: engine.rollback() or {})  # As SQLite may, when memory runs out.
        db.query("select 1", ticket=ticket)
    if snapshot:
        db.reload()
    db(insert(3), ticket=ticket)
    assert db.apply("commit", ticket=ticket) == {} and db.values() == [1, 2, 3]


def test_a_snapshot_has_the_whole_transaction_although_rebuilding_it_failed(db, monkeypatch):
    ticket = db.begin()
    db(insert(2), ticket=ticket)
    db(insert(3), ticket=ticket)
    with monkeypatch.context() as patch:
        patch.setattr(Engine, "run", lambda *_, **__: 1 / 0)
        for _ in ("the query", "the rebuilding"):
            with pytest.raises(ZeroDivisionError):
                db.query("select 1", ticket=ticket)
    db.reload()
    assert db.values(ticket=ticket) == [1, 2, 3]


def test_an_export_is_fetched_until_it_is_discarded(db):
    _, cursor, offset = db.ask("export")["cursor"]
    assert db.ask("fetch", cursor=cursor, offset=offset)["data"].startswith(b"SQLite format 3")
    assert db.ask("discard", cursor=cursor) == {}
    assert db.ask("fetch", cursor=cursor, offset=offset)["error"] == "CursorLost"


# -- what a statement may do -------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("sql", "is_new"),
    [(insert(2), False), ("savepoint s", False), ("pragma temp.table_list", False), ("delete from sqlite_stat1", True)],
)
def test_the_connection_is_opened_anew_only_if_what_it_plans_from_may_have_changed(db, sql, is_new):
    db("analyze")
    before, ticket = db.machine._writer.engine, db.begin()
    assert db.errors(sql, ticket=ticket) == [None] and db.apply("commit", ticket=ticket) == {}
    assert (db.machine._writer.engine is not before) == is_new


def test_a_write_to_the_statistics_can_be_explained(db):
    db("analyze")
    assert db.query("explain delete from sqlite_stat1")["rows"]


def test_only_some_pragmas_are_read_and_fewer_are_set(db):
    assert db("pragma user_version=5", "pragma user_version")[-1]["rows"] == [[5]]
    assert db.query("pragma user_version")["rows"] == [[5]] and db.errors("pragma page_size") == [None]
    assert db.errors("pragma page_size=512") == db.errors("pragma cache_size") == ["Refused"]


@pytest.mark.parametrize("modifier", ["'UTC'", "cast('localtime' as blob)"])
def test_the_time_zone_is_refused_in_any_spelling(db, modifier):
    assert db.errors(f"select date('now', {modifier})") == ["Refused"]


def test_randomblob_takes_the_sizes_that_sqlite_takes(db):
    sizes = ["'3'", "2.5", "null", "0", "-1", MAX_ROW_BYTES]
    lengths = ", ".join(f"length(randomblob({size}))" for size in sizes)
    assert db(f"select {lengths}")[0]["rows"] == [[3, 2, 1, 1, 1, MAX_ROW_BYTES]]


def test_equal_columns_of_a_subquery_have_the_same_names_on_every_replica(db):
    sql = f"select * from (select {', '.join(['1 as a', '1 as A'] * 4)})"
    assert db(sql)[0]["columns"] == ["a", "A:1", "a:2", "A:3", "a:4", "A:5", "a:6", "A:7"]
    assert db.query('select 1 as "a:4", 1 as "a:1000"')["columns"] == ["a:4", "a:1000"]
    chosen = ["b:1000", "b:4", "b:100", "b:text", "c:1000", "4", "1000"]
    assert db("select " + ", ".join(f'1 as "{name}"' for name in chosen))[0]["columns"] == chosen


@pytest.mark.parametrize("make", [1], indirect=True)
def test_every_random_number_has_an_absolute_value(db, monkeypatch):
    monkeypatch.setattr(Functions, "_random", lambda *_: (-(2**63)).to_bytes(8, signed=True))
    assert db("select abs(random())")[0]["rows"] == [[2**63 - 1]]


def test_random_values_differ_between_entries_and_between_draws(db):
    assert len({value for _ in range(2) for value in db("select random(), random()")[0]["rows"][0]}) == 4


@pytest.mark.parametrize(
    ("before", "sql", "after"), [((1, 1), "update t set a = {}", (2, 3)), ((2, 3), "delete from t", (0, 0))]
)
def test_the_digest_tells_what_was_written_or_deleted(make, before, sql, after):
    replicas = make(), make()
    for db, old, new in zip(replicas, before, after, strict=True):
        db.load(f"create table t(a); {insert(old)}")
        db(sql.format(new))
    assert replicas[0].machine.digest() != replicas[1].machine.digest()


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


# -- loading a file ----------------------------------------------------------------------------------------------------


def test_a_file_must_be_staged_and_in_utf_8(db):
    assert db.apply("replace", ticket=db.begin())["error"] == "NotADBError"
    assert "UTF-8" in db.load("pragma encoding='UTF-16le'; create table t(a)")["message"]
    assert db.values() == [1]


@pytest.mark.parametrize(
    ("damage", "text"),
    [(lambda data: data.replace(b"first", b"other", 1), "index i"), (lambda data: data[:4096], "malformed")],
)
def test_the_damage_of_a_file_is_named(db, damage, text):
    sql = "create table t(a); create index i on t(a); insert into t values('first')"
    assert text in db.load(sql, damage)["message"] and db.values() == [1]


def test_a_file_that_its_check_cannot_finish_is_refused(db, limit):
    limit("loaded.MAX_STEPS", 1)
    assert "steps" in db.load(f"create table t(a); {COUNT.format(2000)} insert into t select n from r")["message"]


def test_a_file_may_have_views_and_tables_without_a_rowid(db):
    assert db.load("create table t(a primary key) without rowid; create view v as select 1") == {}


def test_a_local_failure_while_a_file_is_checked_is_no_result(db, monkeypatch):
    def fail(*_):
        raise apsw.IOError("disk I/O error")

    monkeypatch.setattr(Engine, "_collect", fail)
    with pytest.raises(LocalFailure):
        db.load("create table t(a)")
