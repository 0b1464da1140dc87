"""Tests for `raftplug sql`.  The standard `sqlite3` module creates the files to load and checks the dumps.

The `sql` fixture runs the command against a database that starts empty.
"""

import gzip
import json
import os
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest
from click.testing import CliRunner
from raftplug_sqlite.client import Database
from raftplug_sqlite.commands import shell
from raftplug_sqlite.commands.session import Session

from raftplug.cli import main
from raftplug.testing import ThreeNodes

SCHEMA = """
create table child(id integer primary key autoincrement, parent references "p ""q"(id));
create table "p ""q"(id integer primary key, v, twice as (id * 2));
create table log(id primary key) without rowid;
create trigger note after insert on child begin insert into log values(new.id); end;
create index by_parent on child(parent);
create view seen as select * from log;
insert into child values(1, 1), (9, 2); delete from child where id = 9;
"""
VALUES = [None, -(2**63), 0.1 + 0.2, 1.0, float("-inf"), "", "it's;\n-- é", "a\r\nb\0c", b"", b"\0\xff" * 350_000]


@pytest.fixture
def sql(three, tmp_path, monkeypatch):
    def run(*arguments, input=None, fails=False):
        done = CliRunner().invoke(main, ["sql", "--redis", three.url, *arguments], input, catch_exceptions=False)
        assert bool(done.exit_code) == fails, done.output
        return done.output if fails else done.stdout

    monkeypatch.chdir(tmp_path)
    with closing(sqlite3.connect("empty.db")) as db:
        db.execute("vacuum")
    run("load", "empty.db", "--replace")
    return run


def content(db):
    schema = db.execute("select type, name, sql from sqlite_master order by name").fetchall()
    return schema, [
        repr(db.execute(f"select * from [{name}]").fetchall()) for kind, name, _ in schema if kind == "table"
    ]


@pytest.mark.slow
def test_sql_command_prints_results_as_a_table_or_as_json(sql):
    assert sql("create table t(a, b); insert into t values(10, char(27)), (null, x'ff')") == "2 rows changed\n"
    assert sql("select * from t").splitlines() == ["a     b", "----  -----", "  10  \\x1b", "NULL  x'ff'"]
    found = json.loads(sql("--json", input="select b, b from t where a is null"))
    assert found == {"columns": ["b", "b"], "rows": [[{"base64": "/w=="}] * 2]}
    many = "with r(n) as (select 1 union all select n + 1 from r limit 2000) select n, zeroblob(999) from r"
    assert [row[0] for row in json.loads(sql("--json", many))["rows"]] == list(range(1, 2001))


def test_script_stops_at_its_first_error_and_its_open_transaction_is_rolled_back(sql):
    Path("a.sql").write_text("create table a(x);\nbegin; create table b(x);\nnonsense;\ncommit;")
    assert "line 3: " in sql("-f", "a.sql", fails=True)
    assert "rolled back" in sql("begin; create table c(x)", fails=True)
    sql("begin; create table d(x); savepoint s; create table e(x); rollback to s; end")
    assert sql(".tables") == "a\nd\n"


def test_interactive_shell_continues_after_errors(sql, three, monkeypatch, capsys):
    lines = iter(
        ["create table", "t(a);", "oops;", ".nope", "begin;", "drop table t;", "rollback;", ".schema", ".quit"]
    )
    prompts = []
    monkeypatch.setattr("builtins.input", lambda prompt: prompts.append(prompt) or next(lines))
    monkeypatch.setattr("sys.stdin.isatty", lambda: True)
    shell.run(Session(Database(three.client), "linearizable", False), (), None)
    out, err = capsys.readouterr()
    assert "CREATE TABLE t(a);" in out and err.count("Error: ") == 2
    assert "".join(prompts) == "sql> ...> sql> sql> sql> sql*> sql*> sql> sql> "


@pytest.mark.slow
def test_dump_and_load_preserve_schema_and_values_in_every_format(sql):
    with closing(sqlite3.connect("live.db", isolation_level=None)) as db:
        db.executescript("pragma journal_mode=wal;" + SCHEMA)
        db.executemany('insert into [p "q](v) values(?)', [[value] for value in VALUES])
        expected = content(db)
        sql("load", "live.db")  # Its rows are still in the write-ahead log.
    assert "--replace" in sql("load", "live.db", fails=True)
    with closing(sqlite3.connect(":memory:")) as db:
        db.executescript(sql("dump"))
        assert content(db) == expected
    for name in ("a.sql", "a.sql.gz", "a.db.gz"):
        sql("dump", name)
        sql("load", "empty.db", "--replace")
        sql("load", "-", input=Path(name).read_bytes())
        sql("dump", "out.db", "--replace")
        with closing(sqlite3.connect("out.db")) as db:
            assert content(db) == expected
    assert "exists" in sql("dump", "a.sql", fails=True)
    assert "no such table" in sql("dump", "out.sql", "--table", "nope", fails=True) and not Path("out.sql").exists()
    assert sql("dump", "--table", "LOG").count("CREATE") == 1


@pytest.mark.slow
def test_sql_command_suggests_the_group_option_if_the_machine_is_not_sqlite():
    with ThreeNodes("kv") as other:
        assert "give --group" in CliRunner().invoke(main, ["sql", "--redis", other.url, "select 1"]).output


def test_load_accepts_the_output_of_sqlite3_iterdump(sql):
    with closing(sqlite3.connect(":memory:")) as db:
        db.executescript(SCHEMA + "analyze;")
        sql("load", "-", input="\n".join(db.iterdump()))
    assert json.loads(sql("--json", "select seq, id from sqlite_sequence, seen"))["rows"] == [[9, 1], [9, 9]]


@pytest.mark.slow
def test_failed_load_leaves_the_database_unchanged(sql):
    sql("create table kept(a)")
    sql("dump", "whole.db")
    good = b"drop table kept; create table t(a primary key);\n"
    for data, error in [
        (good + b"".join(b"insert into t values(%d);\n" % (n % 1200) for n in range(1300)), "line 1202: "),
        (b"begin;" + good, "truncated"),
        (b"begin;" + good + b"rollback;", "ROLLBACK"),
        (b"pragma foreign_keys=on;" + good + b"create table c(a references t); insert into c values(1)", "FOREIGN"),
        (gzip.compress(good)[:-4], "gzip"),
        (Path("whole.db").read_bytes()[:4096], "SQLite file"),
        (Path("whole.db").read_bytes()[:-100], "SQLite file"),
        (b"", "no statements"),
    ]:
        assert error in sql("load", "-", "--replace", input=data, fails=True)
        assert sql(".tables") == "kept\n"


@pytest.mark.slow
def test_sql_dump_round_trips_invalid_text_large_blobs_virtual_tables_and_pragmas(sql):
    sql(
        "create table t(v); insert into t values(cast(x'61ff' as text)), (randomblob(2000000))",
        "create virtual table f using fts5(v); insert into f(rowid, v) values(7, 'a saw')",
        "create table s(v); insert into s values('glue'); create virtual table e using fts5(v, content=s)",
        "insert into e(e) values('rebuild'); insert into f(f, rank) values('rank', 'bm25(2.0)')",
        "create virtual table r using rtree(id, x, y); insert into r values(3, 0.1, 2); pragma user_version=4",
        "pragma application_id=5",
    )
    questions = [
        "select typeof(v), cast(v as blob) from t",
        "select rowid, rank from f('saw')",
        "select * from e('glue')",
    ]
    questions += ["select * from r", "pragma user_version", "pragma application_id"]
    before = sql("--json", *questions)
    sql("dump", "all.sql")
    sql("load", "empty.db", "--replace")
    sql("load", "all.sql")
    assert sql("--json", *questions) == before


@pytest.mark.slow
def test_load_accepts_a_script_that_writes_to_a_nonexistent_sqlite_sequence(sql):
    Path("old.sql").write_text(
        "BEGIN; DELETE FROM sqlite_sequence; INSERT INTO sqlite_sequence VALUES('a', 3); COMMIT;"
    )
    assert json.loads(sql("--json", "load", "old.sql"))["statements"] == 2
    sql("load", "empty.db")


@pytest.mark.slow
def test_load_honors_pragma_foreign_keys_off_so_drop_table_does_not_cascade(sql):
    Path("up.sql").write_text(
        "pragma foreign_keys=on; create table p(id primary key); create table c(p references p on delete cascade);"
        "insert into p values(1); insert into c values(1); pragma foreign_keys=off; begin; drop table p; commit;"
    )
    sql("load", "up.sql")
    assert json.loads(sql("--json", "select * from c"))["rows"] == [[1]]


@pytest.mark.slow
def test_transactions_command_lists_an_open_transaction_and_kill_rolls_it_back(sql, three):
    database = Database(three.client)
    database.begin()
    (row,) = json.loads(sql("--json", "transactions"))["result"]
    assert row["owner"].endswith(f":{os.getpid()}") and "rolled back" in sql("kill", str(row["id"]))
    assert "no transaction" in sql("transactions") and "no transaction" in sql("kill", "1", fails=True)
    with pytest.raises(sqlite3.OperationalError, match="rolled back"):
        database.commit()


@pytest.mark.slow
@pytest.mark.parametrize("drop", ["drop table p", "begin; drop table p; commit"])
@pytest.mark.parametrize(("before", "left"), [((), [[1]]), (("pragma foreign_keys=on",), [])])
def test_drop_table_cascades_only_after_pragma_foreign_keys(sql, drop, before, left):
    sql("create table p(id primary key); create table c(id references p on delete cascade)")
    sql(*before, "insert into p values(1); insert into c values(1)", drop)
    assert json.loads(sql("--json", "select * from c"))["rows"] == left
