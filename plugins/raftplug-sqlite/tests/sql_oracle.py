"""Random SQL on three machines with different batch cuts, restarts and snapshots, and on a local SQLite.

python plugins/raftplug-sqlite/tests/sql_oracle.py [SEEDS]
"""

import random
import sys
import tempfile
from contextlib import closing
from pathlib import Path

import apsw
from raftplug_sqlite.machine import Machine

from raftplug import ApplyContext

SCHEMA = [
    "create table a(id integer primary key autoincrement, n unique check(n != 13), t, g as (n * 2))",
    "create table b(k primary key, v) without rowid",
    "create table c(p references a on delete cascade, v)",
    "create trigger veto before insert on b when new.v = 7 begin select raise(rollback, 'no'); end",
    "create table noise(r default (random()), at default current_timestamp)",
    "create trigger noted after insert on a begin insert into noise(at) values(datetime('now', '+1 day')); end",
]
COUNT = "with recursive r(n) as (select 1 union all select n + 1 from r where n < {}) "


def statement(chance):
    x, y = chance.randrange(30), chance.randrange(30)
    conflict = chance.choice(["abort", "fail", "rollback", *["ignore", "replace"] * 5])
    common = [
        [f"insert or {conflict} into a(n, t) values(?, 'é'), (?, zeroblob(900)) returning *", [x, y]],
        [f"insert or {conflict} into b values(:x, :y)", {"x": x, "y": y}],
        ["insert into c(p, v) select id, ? from a order by id limit 2", [x]],
        [f"update or {conflict} a set n = n + 1 where n between ? and ?", [x, y]],
        ["delete from a where n % 7 = ?", [x]],
        ["select * from c order by rowid limit 5", []],
    ]
    rare = [
        f"alter table c add column x{x} default {y}",
        f"alter table c drop column x{x}",
        "analyze",
        f"create index i{x % 3} on c(v, p)",
        f"drop index i{x % 3}",
        "delete from b",
        "nonsense",
        "create table d(p references a deferrable initially deferred)",
        f"insert into d values({x})",
        "drop table d",
    ]
    return chance.choice(common) if chance.random() < 0.88 else [chance.choice(rare), []]


def execute(*statements, steps=10**6, **fields):
    statements = [[each, []] if isinstance(each, str) else each for each in statements]
    return {"op": "execute", "statements": statements, "steps": steps, **fields}


def history(chance, length):
    """Transitions, and the rows or error text of a local SQLite for each statement; None where it cannot know."""
    log = []

    def local(sql, parameters=()):
        try:
            return [list(row) for row in db.execute(sql, parameters)]
        except apsw.Error as error:
            return str(error)

    def call(statements):
        local("begin")
        answers = []
        for each in statements:
            answers.append(local(*each))
            if isinstance(answers[-1], str):
                break
        else:
            answers[-1] = local("commit") or answers[-1]
        local("rollback")
        return answers

    with closing(apsw.Connection("")) as db:
        local("pragma foreign_keys=on")
        log.append((execute(*SCHEMA), call([[sql] for sql in SCHEMA])))
        while len(log) < length:
            kind, some = chance.random(), [statement(chance) for _ in range(chance.randint(1, 3))]
            if kind < 0.6:
                log.append((execute(*some), call(some)))
            elif kind < 0.7:
                log.append((execute(*some, atomic=False), [call([each])[0] for each in some]))
            elif kind < 0.85:  # On either side of the limit of steps.
                sql = COUNT.format("?") + "insert into noise(at) select max(n) from r returning *"
                log.append((execute([sql, [chance.randrange(100, 400)]], steps=4000), None))
            elif kind < 0.93:
                probes = "select last_insert_rowid(), changes()", "pragma page_count", "pragma freelist_count"
                log.append((execute(chance.choice([*probes, "select p from c where v > 3 limit 4"])), None))
            else:
                log.append(({"op": "begin"}, None))
                ticket = len(log)
                local("begin")
                for each in [*some, ["savepoint s", []], statement(chance), ["rollback to s", []], statement(chance)]:
                    if db.in_transaction:
                        log.append((execute(each, ticket=ticket), [local(*each)]))
                log.append(({"op": (end := chance.choice(["commit", "rollback"])), "ticket": ticket}, None))
                local(end)
                local("rollback")
        last = [[f"select * from {table} order by 1, 2", []] for table in "abc"]
        return [
            *log,
            (execute(*last), call(last)),
            (execute("select * from noise", "select * from sqlite_schema"), None),
        ]


def replica(log, chance, widest, faults):
    with tempfile.TemporaryDirectory() as directory:
        machine, at, results, index = Machine(Path(directory), "n", {}), ApplyContext(), {}, 0
        saved = 0, list(machine.stream_snapshot(0, 1))
        while index < len(log):
            captured = (index, machine.stream_snapshot(index, 1)) if chance.random() < 2 * faults else None
            batch = log[index : index + chance.randint(1, widest)]
            at.indexes = range(index + 1, index + 1 + len(batch))
            for index, result in zip(at.indexes, machine.apply_batch_at(batch, at), strict=True):
                assert results.setdefault(index, result) == result, (log[index - 1], result, results[index])
            if captured:
                saved = captured[0], list(captured[1])
            if chance.random() < faults:
                if chance.random() < 0.5:
                    machine.close()
                    machine = Machine(Path(directory), "n", {})
                index = saved[0]
                machine.load_snapshot(index, 1, saved[1])
        with closing(machine):
            return list(results.values()), machine.digest()


def run(seed, length=300):
    chance = random.Random(seed)
    log, expected = map(list, zip(*history(chance, length), strict=True))
    results, digests = zip(*(replica(log, chance, *each) for each in ((1, 0), (4, 0.1), (40, 0.2))), strict=True)
    for transition, wanted, first, *others in zip(log, expected, *results, strict=True):
        assert others == [first, first], (seed, transition, first, others)
        if wanted is not None:
            assert [each.get("message", each.get("rows")) for each in first] == wanted, (
                seed,
                transition,
                first,
                wanted,
            )
    assert len(set(digests)) == 1, seed
    return len(log)


if __name__ == "__main__":
    print(sum(map(run, range(int(sys.argv[1]) if sys.argv[1:] else 200))), "transitions agree")
