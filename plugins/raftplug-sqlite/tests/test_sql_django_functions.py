"""The SQL functions that the nodes provide for Django give the same results as Django's implementations."""

import sqlite3
import subprocess
import sys
from contextlib import closing
from itertools import product
from uuid import UUID

import pytest
from django.db.backends.sqlite3._functions import register
from raftplug_sqlite import connect

from raftplug.testing import ThreeNodes

DAYS = ["2020-02-29", "2021-01-03", "2024-12-30", "0099-10-01", "2023-02-30", "", None]
TIMES = ["00:00:00", "23:59:59.999999", "01:30:07.25", "25:00:00", None]
STAMPS = [f"{day} {time}" for day in [*DAYS[:5], "2023-03-26", "2023-10-29"] for time in TIMES[:3]]
STAMPS += ["2020-01-01 02:00:00+03:00", "no date", 5, None]
ZONES = ["UTC", "Europe/Berlin", "America/Port-au-Prince", "Etc/GMT+5", "UTC-05:17", "+3:00", "Asia/Tokyo+02", None]
LOCAL = STAMPS + DAYS, ZONES, ["UTC", "Europe/Berlin"]
OF_DAY, OF_TIME = ["year", "quarter", "month", "week", "day"], ["hour", "minute", "second"]
PARTS = [*OF_DAY, "iso_year", "week_day", "iso_week_day"]
TEXTS, COUNTS, NUMBERS = ["", "a", "né😀 x", None], [-2, 0, 1, 3, 12, None], [0, -7, 86_400_000_001, 2.5, None]
CASES = [
    ("django_date_extract", PARTS, DAYS + STAMPS),
    ("django_time_extract", OF_TIME, TIMES + DAYS),
    ("django_datetime_extract", PARTS + OF_TIME, *LOCAL),
    ("django_datetime_trunc", OF_DAY + OF_TIME, *LOCAL),
    ("django_date_trunc", OF_DAY, *LOCAL),
    ("django_time_trunc", OF_TIME, *LOCAL),
    *(
        (f"django_{kind}", OF_DAY + OF_TIME, DAYS + TIMES + STAMPS, [None], [None])
        for kind in ("date_trunc", "time_trunc", "datetime_trunc", "datetime_extract")
    ),
    ("django_datetime_cast_date", *LOCAL),
    ("django_datetime_cast_time", *LOCAL),
    ("django_time_diff", TIMES, TIMES),
    ("django_timestamp_diff", DAYS + STAMPS, DAYS + STAMPS),
    ("django_format_dtdelta", ["+", " - ", None], DAYS + STAMPS + NUMBERS, DAYS + STAMPS + NUMBERS),
    ("django_format_dtdelta", "*/", NUMBERS, NUMBERS),
    ("regexp", ["^a", r"(?i)NÉ\W", r"\d$", "", None], TEXTS + NUMBERS),
    ("bitxor", NUMBERS, COUNTS),
    ("cot", NUMBERS),
    ("sign", NUMBERS),
    ("repeat", TEXTS, COUNTS),
    *((name, TEXTS, COUNTS, TEXTS) for name in ("lpad", "rpad")),
    *((name, TEXTS) for name in ("reverse", "md5", "sha1", "sha224", "sha256", "sha384", "sha512")),
]


@pytest.fixture(scope="module")
def db():
    with ThreeNodes("sqlite") as three, closing(connect(three.client, autocommit=True)) as db:
        db.execute("create table t(a)")
        yield db


@pytest.fixture(scope="module")
def oracle():
    with closing(sqlite3.connect(":memory:")) as local:
        register(local)
        yield local


@pytest.mark.slow_cases
@pytest.mark.parametrize("case", CASES, ids=lambda case: case[0])
def test_sql_function_matches_django_for_all_arguments_that_django_accepts(db, oracle, case):
    name, *domains = case
    marks, expected = ",".join("?" * len(domains)), []
    for arguments in product(*domains):
        try:
            expected.append((*arguments, *oracle.execute(f"select {name}({marks})", arguments).fetchone()))
        except sqlite3.Error:
            pass
    columns = ",".join(f"column{place + 1}" for place in range(len(domains)))
    query = f"select *, {name}({columns}) from (values {','.join([f'({marks})'] * len(expected))})"
    found = db.execute(query, [each for row in expected for each in row[:-1]])
    assert [pair for pair in zip(found, expected, strict=True) if repr(pair[0]) != repr(pair[1])] == []


@pytest.mark.parametrize("name", ["var_pop", "var_samp", "stddev_pop", "stddev_samp"])
def test_variance_and_stddev_match_django_and_ignore_nulls(db, oracle, name):
    query = f"select {name}(value) from json_each(?)"
    for values in ("1, 2, 4", "3, 3", "1e15, 1000000000000000.5, 1000000000000001", "0.1, -7, 1e-30"):
        expected = oracle.execute(query, [f"[{values}]"]).fetchone()
        assert db.execute(query, [f"[{values}, null]"]).fetchone() == pytest.approx(expected, rel=1e-15)
    assert db.execute(query, ["[]"]).fetchone() == (None,)
    assert db.execute(query, ["[1]"]).fetchone() == (0 if "pop" in name else None,)


@pytest.mark.parametrize(
    "call",
    [
        "repeat('ab', 1 << 40)",
        "lpad('a', 1 << 40, 'b')",
        "django_format_dtdelta('*', 'a', 1 << 40)",
        "django_datetime_cast_date('2020-01-01 00:00:00', 'localtime', 'UTC')",
        "django_date_extract('today', '2020-01-01')",
    ],
)
def test_invalid_arguments_fail_only_their_statement(db, call):
    with pytest.raises(sqlite3.DatabaseError):
        db.execute(f"insert into t values({call})")
    ((first,), (second,)) = db.execute("insert into t values(rand()), (rand()) returning a")
    assert 0 <= min(first, second) < max(first, second) < 1


@pytest.mark.process
def test_the_functions_do_not_import_django():
    code = "import sys, raftplug_sqlite.engine.django_functions; assert 'django' not in sys.modules"
    subprocess.run([sys.executable, "-c", code], check=True)


def test_the_nodes_have_every_function_that_django_registers(db, oracle):
    listed = "select name from pragma_function_list"
    with closing(sqlite3.connect(":memory:")) as plain:
        wanted = set(oracle.execute(listed)) - set(plain.execute(listed))
    assert wanted - {row[:1] for row in db.execute("pragma function_list")} == set()


def test_any_value_and_bit_aggregates_ignore_nulls(db):
    query = "select any_value(value), bit_and(value), bit_or(value), bit_xor(value) from json_each(?)"
    assert db.execute(query, ["[null, 6, null, 3]"]).fetchone() == (6, 2, 7, 5)
    assert db.execute(query, ["[]"]).fetchone() == (None,) * 4


def test_uuidv4_values_are_unique_and_uuidv7_values_ascend_from_the_logged_time(db):
    query = "insert into t select uuidv7() from json_each('[1,2,3,4,5,6]') returning a, uuidv4(), unixepoch()"
    ordered, others, seconds = zip(*db.execute(query), strict=True)
    assert [UUID(each).version for each in (*ordered, *set(others))] == [7] * 6 + [4] * 6
    assert list(ordered) == sorted(set(ordered)) and int(ordered[0][:12], 16) // 1000 == seconds[0]
