"""Random statements for the oracles.  Tables named `noise` get values that a local SQLite cannot repeat."""

SCHEMA = [
    "create table a(id integer primary key autoincrement, n unique check(n != 13), t, g as (n * 2))",
    "create table b(k primary key, v) without rowid",
    "create table c(p references a on delete cascade, v)",
    "create trigger veto before insert on b when new.v = 7 begin select raise(rollback, 'no'); end",
    "create table noise(r default (random()), at default current_timestamp)",
    "create trigger noted after insert on a begin insert into noise(at) values(datetime('now', '+1 day')); end",
]
SECOND_SCHEMA = [
    "create table e(at, n, due as (date(at, '+1 month')), was default (datetime('2001-02-03', '+1 day')))",
    "create index e_soon on e(julianday(at, '-1 day'))",
    "create view later as select n, strftime('%Y %j', at, '+' || n || ' days') day, time(at, 'subsec') s from e",
    "create table log(k, changes, last)",
    """create trigger counted after insert on e begin
        insert into log values('before', changes(), last_insert_rowid());
        update b set v = v where k < new.n;
        insert into log values('after', changes(), last_insert_rowid());
    end""",
]
VIRTUAL = [
    "create virtual table f using fts5(body)",
    "create virtual table box using rtree(id, x0, x1)",
    "create trigger indexed after insert on c begin insert into f values('child ' || new.v); end",
]
COUNT = "with recursive r(n) as (select 1 union all select n + 1 from r where n < {}) "
_WORDS = ["saw", "nail", "plank", "glue", "é"]


def tables(is_virtual):
    """Return the tables to compare.  Committing a full-text index sets changes(), so `log` is then left out."""
    return ["a", "b", "c", "e"] + ["log"] * (not is_virtual)


def statement(chance):
    """Return a random statement that behaves the same in both machine revisions."""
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


def second_statement(chance, is_virtual):
    """Return a random statement for `SECOND_SCHEMA` or `VIRTUAL`."""
    x, y, day = chance.randrange(30), chance.randrange(30), f"2024-02-{chance.randrange(1, 30):02} 05:06:07"
    function = chance.choice(["date(", "time(", "datetime(", "julianday(", "unixepoch(", "strftime('%w %H', "])
    modifier = chance.choice(
        ["'-3 hours'", "n || ' days'", "'+' || n || ' months'", f"printf('%d years', {x})", "null"]
    )
    usual = [
        ["insert into e(at, n) values(?, ?), (?, ?)", [day, x, day, y]],
        ["insert into e(at, n) values('now', ?)", [x]],  # 'now' is not allowed in an index.
        ["update e set n = n + changes() where n = ?", [x]],
        ["delete from e where julianday(at, '-1 day') < julianday(?, ?)", [day, f"-{x} days"]],
        ["insert into log select 'top', changes(), last_insert_rowid()", []],
        [f"select {function}at, {modifier}, 'start of day') from e order by rowid limit 3", []],
        ["select * from later order by n, day, s limit 3", []],
        ["select date('now', '+1 day') > date('now'), timediff('now', 'now')", []],
        [f"select length(randomblob({x - 3})), typeof(random()), random() = random()", []],
    ]
    text = " ".join(chance.choices(_WORDS, k=chance.randrange(1, 200)))
    virtual = [
        ["insert into f values(?)", [text]],
        ["update f set body = ? where rowid % 5 = ?", [text, x % 5]],
        ["delete from f where f match ? and rowid % 3 = ?", [chance.choice(_WORDS), x % 3]],
        ["select rowid, bm25(f) from f(?) order by rank, rowid limit 3", [chance.choice([*_WORDS, "'"])]],
        [f"insert into f(f, rank) values('{chance.choice(['merge', 'automerge', 'pgsz'])}', {x + 2})", []],
        [COUNT.format(60) + f"insert into box select null, n * {x}, n * {y} from r", []],
        ["delete from box where x0 > ? and x1 < ?", [x, y * 20]],
        ["select count(*), min(id) from box where x1 > ?", [x]],
    ]
    sql, parameters = chance.choice(virtual if is_virtual and chance.random() < 0.5 else usual)
    return [sql.replace("changes()", "1") if is_virtual else sql, parameters]


def limits():
    """Pairs of statements: one at a limit, which must act as in SQLite, and one beyond it, which must fail."""

    def listed(text, count, between=","):
        return between.join([text] * count)

    def nested(depth):
        return "select " + "abs(" * depth + "1" + ")" * depth

    def ids(count):
        return f"delete from a where -id in ({','.join(map(str, range(count)))})"

    return [
        [f"select length(zeroblob({(2 << 20) + more}))" for more in (0, 1)],
        [f"select length(randomblob({(2 << 20) + more}))" for more in (0, 1)],
        [f"select 'a' like '{'%' * (50_000 + more)}'" for more in (0, 1)],
        [f"select max({listed('1', 127 + more)})" for more in (0, 1)],
        [f"select count(*) from (select {listed('1', 2000 + more)})" for more in (0, 1)],
        [f"select count(*) from ({listed('select 1', 500 + more, ' union all ')})" for more in (0, 1)],
        [f"select {listed('1', 1000 + more, '+')}" for more in (0, 1)],
        [f"select 1 from {listed('(select 1 limit 1)', 64 + more)}" for more in (0, 1)],
        (nested(20), nested(5000)),
        (ids(100_000), ids(100_000) + " and"),
        (f"insert into b values({2**63 - 1}, 1) on conflict do nothing", f"insert into c(rowid) values({2**63 - 1})"),
        ("select date('2024-01-01', 'u' || 'nixepoch')", "select date('2024-01-01', 'u' || 'tc')"),
    ]
