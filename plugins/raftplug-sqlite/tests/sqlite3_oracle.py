"""Runs random programs on the driver and on `sqlite3`, and compares each step's outcome and the committed data.

python plugins/raftplug-sqlite/tests/sqlite3_oracle.py [PROGRAMS]

`sqlite3` has `autocommit` since Python 3.12.  On earlier versions, the programs only use `isolation_level`.
"""

import random
import sqlite3
import sys
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory

from raftplug_sqlite import LEGACY_TRANSACTION_CONTROL as LEGACY
from raftplug_sqlite import connect

from raftplug.testing import ThreeNodes

HAS_AUTOCOMMIT = sys.version_info >= (3, 12)
OPTIONS = [{}, {}, {}, {"isolation_level": "IMMEDIATE"}, {"isolation_level": None}]
OPTIONS += [{"autocommit": False}, {"autocommit": False}, {"autocommit": True}] * HAS_AUTOCOMMIT
SETUP = """begin; drop table if exists c; drop table if exists t; drop table if exists u; pragma user_version = 0;
create table t(a unique); create table c(a references t(a) deferrable initially deferred); insert into t values(1);
commit"""
STORED = """select 't', a from t union all select 'c', a from c union all select name, sql from sqlite_schema
union all select 'version', user_version from pragma_user_version order by 1, 2"""
QUERIES = [
    "select a from t order by a",
    "select * from u",
    "pragma user_version",
    "with n as (select 1) select * from n",
]
ROW_CHANGES = [
    *("insert into t values({n})", "/* x */ REPLACE into t values({n})", "update t set a = a + 1000 where a > 1"),
    *("delete from t where a > 1", "insert into t values({n}) returning a", "insert into u(a) values({n})"),
    *(
        "insert into t values(1)",
        "insert into c values(-1)",
        "delete from missing",
        "insert or rollback into t values(1)",
    ),
]
OTHER_WRITES = [
    *("create table u(a)", "create table if not exists u(a)", "drop table u", "alter table u add b{n}", "reindex"),
    *("create unique index i{n} on t(a)", "pragma user_version = {n}", "pragma defer_foreign_keys = on", "nonsense"),
    *(f"with n(a) as (values({a})) insert into {to} select a from n" for a, to in (("{n}", "t"), (1, "t"), (-1, "c"))),
    "with n(a) as (values(1)) delete from t where a not in n",
]
SAVEPOINTS = ["savepoint {name}"] * 3 + ["release {name}", "RELEASE SAVEPOINT {name};", "rollback to {name}"]
NAMES = ["a", "a", "A", "'a'", "[a]", "/**/ `A` -- b\n", "b", '"é"', "É"]
CONTROL = ["begin", "begin immediate", "commit", "rollback", "vacuum"]


class Reference:
    """A connection of `sqlite3`, with the driver's deliberate differences."""

    def __init__(self, path, **options):
        self.db, self.blocks = sqlite3.connect(path, isolation_level=options.get("isolation_level", "")), 0
        self.db.executescript("pragma synchronous = off; pragma foreign_keys = on")
        if "autocommit" in options:
            self.autocommit = options["autocommit"]
        self.close, self.executescript = self.db.close, self.db.executescript

    @property
    def autocommit(self):
        return getattr(self.db, "autocommit", LEGACY)

    @autocommit.setter
    def autocommit(self, value):
        if value is True:  # If this commit fails, the driver keeps its mode, whereas `sqlite3` would change it.
            self.commit()
        self.db.autocommit = value

    def _begin_in_a_block(self):
        """In a `with` block, every write begins a transaction."""
        is_implicit = self.autocommit == LEGACY and self.db.isolation_level is not None
        if self.blocks and is_implicit and not self.db.in_transaction:
            self.db.execute("begin")

    def _end(self, sql):
        """The methods and the statements that end a transaction do the same, in every mode."""
        if self.db.in_transaction:
            self.db.execute(sql)
        if self.autocommit is False:
            self.db.execute("begin")
        return self.db.cursor()

    def execute(self, sql):
        if sql in ("commit", "rollback"):
            return self._end(sql)
        if sql not in QUERIES + CONTROL:
            self._begin_in_a_block()
        return self.db.execute(sql)

    def executemany(self, sql, rows):
        if rows:
            self._begin_in_a_block()
        return self.db.executemany(sql, rows)

    def commit(self):
        self._end("commit")

    def rollback(self):
        self._end("rollback")

    def __enter__(self):
        self.blocks += 1

    def __exit__(self, kind, *_):
        self.blocks -= 1
        try:
            if kind is None:
                self.commit()
        finally:
            self.rollback()


def steps(rng, local):
    """Yield a program's steps, each as the name of a method and its arguments."""

    def statement(*kinds):
        return rng.choice(rng.choice(kinds)).format(n=rng.randrange(2, 999), name=rng.choice(NAMES))

    for _ in range(rng.randrange(3, 16)):
        match rng.choices(["execute", "many", "script", "end", "block", "mode"], [14, 1, 2, 2, 3, HAS_AUTOCOMMIT])[0]:
            case "execute":
                sql = statement(QUERIES, ROW_CHANGES, OTHER_WRITES, OTHER_WRITES, SAVEPOINTS, SAVEPOINTS, CONTROL)
                # With autocommit=False, `sqlite3` always refuses these.  The driver does so only after a write.
                if local.autocommit is not False or not sql.startswith(("begin", "vacuum")):
                    yield "execute", sql
            case "many":
                sql = rng.choice(["insert into t values(?)", "with n(a) as (values(?)) insert into t select a from n"])
                yield "executemany", sql, [[each] for each in rng.sample(range(-999, -1), rng.choice([0, 2]))]
            case "script":
                script = ";".join(statement(ROW_CHANGES, OTHER_WRITES, SAVEPOINTS) for _ in range(3))
                forms = ["{}"] if local.autocommit is False else ["{}", "{}", "begin; {}; commit", "begin; {}"]
                yield "executescript", rng.choice(forms).format(script)
            case "end":
                yield (rng.choice(["commit", "rollback"]),)
            case "block":
                yield ("__exit__", rng.choice([None, KeyError]), None, None) if local.blocks else ("__enter__",)
            case "mode":
                yield "__setattr__", "autocommit", (value := rng.choice([True, False, LEGACY]))
                if value == LEGACY:  # `sqlite3` leaves the transaction of the previous mode open, even an empty one.
                    yield ("commit",)
    yield ("close",)


def outcome(db, method, *arguments):
    try:
        result = getattr(db, method)(*arguments)
    except sqlite3.Error as error:
        return type(error)
    return result.fetchall() if method == "execute" else None


def compare(client, seed):
    """Run one program on both, and return the number of its steps."""
    rng, program = random.Random(seed), []
    options = rng.choice(OPTIONS)
    with (
        TemporaryDirectory() as directory,
        closing(sqlite3.connect(path := Path(directory, "local.db"), isolation_level=None)) as local_reader,
        closing(connect(client, autocommit=True)) as reader,
        closing(Reference(path, **options)) as local,
        closing(connect(client, foreign_keys=True, serializable=rng.random() < 0.8, **options)) as db,
    ):
        local_reader.executescript(f"pragma synchronous = off; {SETUP}")
        reader.executescript(SETUP)
        for step in steps(rng, local):
            program.append(step)
            expected = outcome(local, *step)
            assert outcome(db, *step) == expected, (seed, options, program)
            # The driver wants a rollback after an error that has ended the transaction, which a failed commit does.
            ends = step[0] != "execute" or any(each in step[1].lower() for each in ("commit", "release", "or rollback"))
            if expected is sqlite3.IntegrityError and ends:
                local.rollback()
                db.rollback()
            stored = local_reader.execute(STORED).fetchall()
            assert reader.execute(STORED).fetchall() == stored, (seed, options, program)
            assert step == ("close",) or db.autocommit == local.autocommit, (seed, options, program)
    return len(program)


if __name__ == "__main__":
    with ThreeNodes("sqlite") as three:
        count = int(sys.argv[1]) if sys.argv[1:] else 500
        print(f"{count} programs agree, in {sum(compare(three.client, seed) for seed in range(count))} steps")
