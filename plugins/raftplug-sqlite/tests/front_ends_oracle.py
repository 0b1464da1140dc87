"""Runs random SQL through the driver, the rqlite API and `raftplug sql`, and compares the results with a local SQLite.

python plugins/raftplug-sqlite/tests/front_ends_oracle.py [SEEDS]
"""

import http.client
import io
import json
import random
import sqlite3
import sys
import tempfile
import uuid
from contextlib import ExitStack, closing, redirect_stdout, suppress
from pathlib import Path

import apsw
import raftplug_sqlite
from raftplug_sqlite.client import Database
from raftplug_sqlite.commands.session import Session
from sql_statements import SCHEMA, SECOND_SCHEMA, VIRTUAL, limits, second_statement, statement, tables

from raftplug import Client, Node

sys.path.append(str(Path(__file__).parents[3] / "tests"))

from support.ports import free_ports
from support.waiting import wait_until

REBUILD = [
    "create table fresh(id integer primary key, v)",
    "insert into fresh select * from parent",
    "drop table parent",
    "alter table fresh rename to parent",
]
FAMILY = [
    "create table parent(id integer primary key, v)",
    "create table child(p references parent on delete cascade, v)",
]


def plain(value):
    """Replace a blob, which each front end represents differently, with a placeholder."""
    return "blob" if isinstance(value, bytes | list | dict) else value


def driver(client, port):
    """Each front end returns a function that runs statements on a new connection and gives their rows or errors."""

    def run(statements):
        with closing(raftplug_sqlite.connect(client, autocommit=True, foreign_keys=True)) as db:
            for sql, parameters in statements:
                try:
                    yield db.execute(sql, parameters).fetchall()
                except sqlite3.Error as error:
                    yield str(error)

    return run


def rqlite(client, port):
    def run(statements):
        items = [[sql, *([each] if type(each) is dict else each)] for sql, each in statements]
        with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=60)) as connection:
            connection.request("POST", "/db/request?blob_array", json.dumps(items))
            return [
                each.get("error", each.get("values", [])) for each in json.load(connection.getresponse())["results"]
            ]

    return run


def command(client, port):
    def run(statements):
        session = Session(Database(client), "linearizable", as_json=True)
        for sql, parameters in statements:
            try:
                with redirect_stdout(io.StringIO()) as output:
                    session.run(inlined(sql, parameters))
                yield json.loads(output.getvalue() or "{}").get("rows", [])
            except sqlite3.Error as error:
                yield str(error)

    return run


def inlined(sql, parameters):
    for name, value in parameters.items() if type(parameters) is dict else (("", each) for each in parameters):
        sql = sql.replace(f":{name}" if name else "?", apsw.format_sql_value(value), 1)
    return sql


def local(db, statements, is_default):
    """Run statements on local SQLite.  `is_default`: whether foreign keys are on only by the front end's default."""
    db.execute("pragma foreign_keys=on; create temp table if not exists none(a); delete from none where 0")
    db.set_last_insert_rowid(0)
    for sql, parameters in statements:
        is_default &= not sql.startswith("pragma foreign_keys=")
        is_lifted, is_pragma = is_default and sql.startswith("drop table"), sql.startswith("pragma")
        if is_lifted:
            db.pragma("foreign_keys", False)
        try:
            rows = db.execute(sql if is_pragma else f"begin; {sql}; commit", parameters).fetchall()
        except apsw.Error as error:
            rows = str(error)
            if db.in_transaction and "FOREIGN KEY" in rows:  # Without our BEGIN, the statement itself would fail.
                db.execute("delete from none where 0")
        if db.in_transaction:  # Outside a transaction, a failed statement is undone even with OR FAIL.
            db.execute("rollback")
        if is_lifted:
            db.pragma("foreign_keys", True)
        yield rows


def scripts(chance, length, is_virtual):
    """Yield pairs of a list of statements and whether it exceeds a limit."""

    def bare(*texts):
        return [[sql, []] for sql in texts]

    yield bare(*SCHEMA, *SECOND_SCHEMA, *VIRTUAL * is_virtual, *FAMILY), False
    for within, beyond in limits():
        yield bare(within), False
        yield bare(beyond), True
    for _ in range(length):
        some = [statement(chance) if chance.random() < 0.5 else second_statement(chance, is_virtual) for _ in range(4)]
        if chance.random() < 0.25:
            some = bare("insert or ignore into parent values(1, 1)", "insert into child values(1, 1)", *REBUILD)
            some += bare("select count(*) from child", "insert into child values(2, 2)", "pragma foreign_keys")
            for _ in range(chance.randrange(3)):
                some.insert(chance.randrange(len(some)), [f"pragma foreign_keys={chance.choice(['on', 'off'])}", []])
        yield some, False
    yield bare(*(f"select * from {table} order by 1, 2" for table in tables(is_virtual))), False


def is_listening(port):
    with suppress(OSError), closing(http.client.HTTPConnection("127.0.0.1", port, timeout=60)) as connection:
        connection.request("GET", "/readyz")
        return connection.getresponse().status == 200


def shown(answers):
    return [each if type(each) is str else [list(map(plain, row)) for row in each] for each in answers]


def run(seed, front_end, length=100):
    count, (port,) = 0, free_ports(1)
    with ExitStack() as stack:
        directory, url = stack.enter_context(tempfile.TemporaryDirectory()), f"memory://{uuid.uuid4().hex}"
        options = {"peers": ["n1"], "bootstrap": True, "serve": [f"rqlite://127.0.0.1:{port}"]}
        stack.enter_context(Node("n1", url=url, state_machine="sqlite", data_dir=directory, **options))
        client, db = stack.enter_context(Client(url)), stack.enter_context(closing(apsw.Connection("")))
        wait_until(lambda: is_listening(port), "the service")
        ours = front_end(client, port)
        for statements, is_beyond in scripts(random.Random(seed), length, seed % 2):
            found = shown(ours(statements))
            if is_beyond:
                assert type(found[0]) is str, (seed, statements[0][0][:100])
            else:
                wanted = shown(local(db, statements, front_end is not driver))
                assert found == wanted, (seed, front_end.__name__, str(statements)[:2000], found, wanted)
            count += len(statements)
    return count


FRONT_ENDS = (driver, rqlite, command)

if __name__ == "__main__":
    seeds = range(int(sys.argv[1]) if sys.argv[1:] else 20)
    print(sum(run(seed, front_end) for seed in seeds for front_end in FRONT_ENDS), "statements agree")
