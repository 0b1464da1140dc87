"""Tests for the rqlite HTTP API, on in-process nodes and on `raftplug dev`.

The `port` fixture is the port of a follower in a shared three-node cluster, which has the empty table `t(id, v, b)`.
"""

import base64
import gzip
import http.client
import json
import random
import re
import shutil
import ssl
import subprocess
import sys
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from pathlib import Path

import pytest
from pyrqlite import dbapi2
from raftplug_sqlite.rqlite import service, transfers
from raftplug_sqlite.rqlite.requests import parse

from raftplug import Node
from raftplug.errors import InvalidArgument, Unavailable
from support.dev import dev
from support.manual import section, shown_output
from support.ports import free_ports
from support.waiting import wait_until

MANY = "with r(n) as (select 1 union all select n + 1 from r limit 2000) select n, hex(zeroblob(500)) v from r"


def request(port, path, body=None, method=None, headers=None, tls=None):
    kind = partial(http.client.HTTPSConnection, context=tls) if tls else http.client.HTTPConnection
    data = body if body is None or type(body) is bytes else json.dumps(body)
    with closing(kind("127.0.0.1", port, timeout=60)) as connection:
        connection.request(method or ("GET" if body is None else "POST"), path, data, headers or {})
        response = connection.getresponse()
        is_json = response.getheader("content-type") == "application/json"
        return response.status, json.load(response) if is_json else response.read()


def results(port, path, body=None, **more):
    status, found = request(port, f"/db/{path}", body, **more)
    assert status == 200, found
    return found["results"]


def is_ready(port, tls=None):
    with suppress(OSError):
        return request(port, "/readyz", tls=tls)[0] == 200


@contextmanager
def served(directory, count, options="", tls=None):
    ports = {f"n{number}": port for number, port in enumerate(free_ports(count), 1)}
    common = {"url": f"memory://{uuid.uuid4().hex}", "state_machine": "sqlite", "peers": list(ports), "bootstrap": True}
    with ExitStack() as stack:
        nodes = {}
        for id, port in ports.items():
            nodes[port] = Node(id, data_dir=directory / id, serve=[f"rqlite://127.0.0.1:{port}{options}"], **common)
            stack.enter_context(nodes[port])
        wait_until(lambda: all(is_ready(port, tls) for port in nodes), "all are ready")
        yield nodes


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    with served(tmp_path_factory.mktemp("rqlite"), 3, "?max_load=1MB") as found:
        yield found


@pytest.fixture
def port(nodes):
    port = next(port for port, node in nodes.items() if not node.is_leader)
    schema = ["drop table if exists t", "create table t(id INTEGER primary key, v TEXT, b BLOB)"]
    assert results(port, "execute", schema)[1] == {}
    return port


def ids(port, options=""):
    return [row["id"] for row in results(port, f"query?associative&q=select+id+from+t{options}")[0]["rows"]]


def insert(id):
    return f"insert into t(id) values({id})"


def test_execute_query_and_request_return_results_in_the_format_of_rqlite(port):
    writes = [["insert into t values(?, ?, ?)", True, "é", [0, 255]], ["insert into t(v) values(:v)", {"v": "x'00'"}]]
    assert results(port, "execute", writes) == [{"last_insert_id": id, "rows_affected": 1} for id in (1, 2)]
    head = {"columns": ["id", "v", "b"], "types": ["integer", "text", "blob"]}
    assert results(port, "query", ["select * from t", "select * from t where 0", "select * from no", insert(5)]) == [
        {**head, "values": [[1, "é", "AP8="], [2, "AA==", None]]},
        head,
        {"error": "no such table: no"},
        {"error": "attempt to change database via query operation"},
    ]
    assert results(port, "request?associative&blob_array", [insert(3), "select max(b) b, 1.5 r from t"]) == [
        {"last_insert_id": 3, "rows_affected": 1},
        {"types": {"b": "blob", "r": "real"}, "rows": [{"b": [0, 255], "r": 1.5}]},
    ]
    found = request(port, "/db/execute?timings&raft_index", insert(4).encode(), headers={"Content-Type": "text/plain"})
    assert found[1]["time"] > 0 and found[1]["raft_index"] > 0
    for level in ("strong", "linearizable", "weak", "auto", "other", "none", "none&freshness=1h&freshness_strict"):
        assert ids(port, f"&level={level}") == [1, 2, 3, 4]


def test_execute_is_atomic_only_with_the_transaction_option_or_begin(port):
    writes = [insert(1), insert(1), insert(2)]
    assert ["error" in each for each in results(port, "execute?transaction", writes)] == [False, True]
    assert ["error" in each for each in results(port, "execute", ["begin", *writes, "commit"])] == [False, False, True]
    assert "UNIQUE" in results(port, "execute", [";".join(["begin", *writes, "commit"])])[0]["error"]
    assert request(port, "/db/execute", ["begin", insert(1), "rollback"])[0] == 400
    assert ids(port) == []
    assert ["error" in each for each in results(port, "execute", writes)] == [False, True, False]
    assert [each["values"] for each in results(port, "query?transaction", ["select sum(id) from t"] * 2)] == [[[3]]] * 2


def test_query_route_never_executes_a_write(port):
    write, with_clause, script = insert(1), f"with x as (select 1) {insert(1)}", f"select 1; {insert(1)}"
    rows, rejected = [[1]], "attempt to change database via query operation"
    cases = [(item, [rejected]) for sql in (write, with_clause) for item in (sql, [sql, {}])]
    cases += [(script, [rows, rejected])]
    for item, expected in cases:
        for options in ("", "level=strong"):
            found = results(port, f"query?{options}", ["select 1", item])
            assert [each.get("error") or each["values"] for each in found] == [rows, *expected], item
        status, text = request(port, "/db/query?transaction", ["select 1", item])
        assert status == 400 and b"only SELECT statements" in text, item
    for options in ("", "transaction", "level=strong"):  # A script with parameters is not split into statements.
        first, second = results(port, f"query?{options}", ["select 1", [script, {}]])
        assert first["values"] == rows and second == {"error": "only one statement can be executed at a time"}
    assert ids(port) == []


@pytest.mark.slow
@pytest.mark.parametrize("options", ["", "pretty&timings", "associative"])
def test_query_route_returns_every_row_of_a_large_result(port, options):
    _, large, failed, again = results(port, f"query?{options}", ["select 1", MANY, "oops", MANY])
    rows = large.get("values") or [list(row.values()) for row in large["rows"]]
    assert rows == [[n, "0" * 1000] for n in range(1, 2001)] and again == large and "syntax" in failed["error"]


@pytest.mark.slow
def test_write_with_raft_index_succeeds_even_if_the_index_is_unavailable(port, monkeypatch):
    async def stopped(*_):
        raise Unavailable("the node has stopped")

    monkeypatch.setattr(Node, "status_async", stopped)
    assert results(port, "execute?raft_index", ["insert into t(b) values(1)"])[0]["rows_affected"] == 1


@pytest.mark.slow
def test_executed_write_whose_errors_exceed_the_result_limit_gets_status_504(port):
    """9,000 messages of 1,000 characters exceed the 8 MiB of a result."""
    results(
        port, "execute", [f"create trigger refuse before delete on t begin select raise(abort, '{'x' * 1000}'); end"]
    )
    status, text = request(port, "/db/execute", ["insert into t(b) values(1)"] + ["delete from t"] * 9000)
    assert results(port, "query", ["select b from t"])[0]["values"] == [[1]]
    assert status == 504 and b"was executed" in text


@pytest.mark.slow
def test_queued_writes_execute_in_sequence_number_order(port):
    def put(n):
        return request(port, "/db/execute?queue", [["insert into t(b) values(?)", n]])[1]["sequence_number"], [n]

    with ThreadPoolExecutor(8) as pool:
        expected = [row for _, row in sorted(pool.map(put, range(100)))]
    assert "UNIQUE" in results(port, "execute?queue&wait&transaction", [insert(500), insert(1)])[0]["error"]
    assert results(port, "query", ["select b from t"])[0]["values"] == expected


def test_invalid_request_gets_status_4xx_and_executes_no_statement(port):
    for bad in (5, [], ["?", [256]], ["?", 1, {}], ["?", "\ud800"], ["?", 10**400]):
        status, text = request(port, "/db/execute", [insert(1), bad])
        assert status == 400 and b"statement 2" in text
    for body in (b"", b"[", b"\xff", b"[" * 9999, {}, [], [" "]):
        assert request(port, "/db/execute", body)[0] == 400
    for options in ("timeout=soon", "freshness_strict", "retries=x", "qualify_columns"):
        assert request(port, f"/db/execute?{options}", [insert(1)])[0] == 400
    for path in ("/db/execute", "/db/load"):
        assert request(port, path, b" " * (2**20 + 1))[0] == 413
    assert request(port, "/db/load", gzip.compress(b" " * 2**21))[0] == 413
    assert request(port, "/db/execute")[0] == 405
    assert request(port, "/db/execute", [insert(1)], headers={"Origin": "http://example.com"})[0] == 403
    assert ids(port) == []


def test_client_that_is_still_sending_a_large_upload_learns_why_it_is_refused(tmp_path, monkeypatch):
    monkeypatch.setattr(transfers, "_CONCURRENT", 0)
    with served(tmp_path, 1) as (port,):
        for connection in ("close", "keep-alive"):
            status, text = request(port, "/db/load", bytes(64 << 20), headers={"Connection": connection})
            assert status == 503 and b"already in progress" in text


@pytest.mark.parametrize("headers", [{}, {"Connection": "close", "Expect": "100-continue"}])
def test_upload_is_refused_before_its_body_is_sent_if_the_client_can_get_that_answer(port, monkeypatch, headers):
    monkeypatch.setattr(transfers, "_CONCURRENT", 0)
    monkeypatch.setattr(transfers, "pieces_of", lambda *_: None)  # Reading the body would fail the request.
    assert request(port, "/db/load", b"", headers={"Content-Length": "1000", **headers})[0] == 503


def test_refused_upload_keeps_its_reason_if_its_body_is_also_too_large(port, monkeypatch):
    monkeypatch.setattr(transfers, "_CONCURRENT", 0)
    assert request(port, "/db/load", bytes(2**20 + 1), headers={"Connection": "close"})[0] == 503


def test_load_logs_a_warning_about_a_default_that_uses_the_time_zone(port, caplog):
    assert results(port, "load", b"create table outbox(created default (datetime('now', 'localtime')));") == []
    assert "'localtime' or 'utc' appears in table 'outbox'" in caplog.text
    results(port, "execute", ["drop table outbox"])


def test_parse_returns_sql_values_or_raises_invalid_argument_for_random_json():
    chance, accepted = random.Random(1), 0
    atoms = ["select ?", "'", None, True, 2**64, 1.5, [], [1], [[1]], ["a"], {}, {"a": [2]}, {"a": {}}]
    for _ in range(2000):
        with suppress(InvalidArgument):
            [[(_, values)]] = parse([chance.choices(atoms, k=chance.randrange(4))])
            values = values.values() if type(values) is dict else values
            assert {type(each) for each in values} <= {int, float, str, bytes, type(None)}
            accepted += 1
    assert accepted > 50


@pytest.mark.slow
@pytest.mark.parametrize("options", ["", "fmt=delete&vacuum&compress", "fmt=sql&tables=t&noleader"])
def test_backup_in_each_format_can_be_loaded_and_reaches_all_nodes(nodes, port, options):
    results(port, "execute", [insert(7)])
    assert ids(port) == [7]
    backup = request(port, f"/db/backup?{options}")[1]
    results(port, "execute", ["drop table t"])
    assert results(port, "load", backup) == []
    assert "line 2" in results(port, "load", b"delete from t;\noops;")[0]["error"]
    assert [ids(each) for each in nodes] == [[7]] * 3


def test_pyrqlite_client_works_unmodified(port):
    with closing(dbapi2.connect(host="127.0.0.1", port=port)) as db:
        db.cursor().executemany("insert into t(v, b) values(?, ?)", [("it's; é", b"\0\xff"), (None, None)])
        assert db.execute("insert into t(v) values(:v)", {"v": "c"}).lastrowid == 3
        assert db.execute("delete from t where id > 1").rowcount == 2
        assert tuple(db.execute("select *, upper('a'), count(*) from t").fetchone()) == (
            1,
            "it's; é",
            b"\0\xff",
            "A",
            1,
        )
        assert [row["name"] for row in db.execute("pragma table_info(t)")] == ["id", "v", "b"]
        with pytest.raises(db.Error, match="UNIQUE constraint failed"):
            db.execute(insert(1))


@pytest.mark.slow
def test_cluster_routes_list_and_remove_nodes_and_only_level_none_reads_without_quorum(tmp_path):
    with served(tmp_path, 3) as nodes:
        first, second, _ = nodes
        expected = {node.id: f"http://127.0.0.1:{port}" for port, node in nodes.items()}

        def listed():
            return {each["id"]: each["api_addr"] for each in request(first, "/nodes?ver=2")[1]["nodes"]}

        wait_until(lambda: listed() == expected, "all addresses are known")
        assert request(first, "/leader")[1]["id"] == request(first, "/status")[1]["store"]["leader"]["node_id"]
        results(first, "execute", ["create table t(id)", insert(1)])
        assert request(first, "/snapshot", b"")[0] == 200
        assert [request(first, "/remove", {"id": id}, "DELETE")[0] for id in ("n9", "n3")] == [400, 200]
        assert ids(first) == [1] and list(request(first, "/nodes")[1]) == ["n1", "n2"]
        nodes[second].stop()
        wait_until(lambda: not is_ready(first) and nodes[first].leader is None, "the leader is gone")
        assert request(first, "/readyz?noleader")[0] == 200 and ids(first, "&level=none") == [1]
        assert request(first, "/db/query?level=none&freshness=1ms", ["select 1"])[1]["error"] == "stale read"
        assert request(first, "/db/query?timeout=100ms", ["select 1"])[0] == 503
        # A write that was sent to the silent node has an unknown outcome.
        status, text = request(first, "/db/execute?timeout=100ms", [insert(2)])
        assert status in (503, 504) and ids(first, "&level=none") == [1], text


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("openssl") is None, reason="openssl is not installed")
def test_token_rights_apply_to_bearer_and_basic_auth_over_tls(tmp_path):
    command = (
        "openssl req -x509 -newkey ed25519 -nodes -subj /CN=t -addext subjectAltName=IP:127.0.0.1 -keyout k -out c"
    )
    subprocess.run(command.split(), cwd=tmp_path, check=True, capture_output=True)
    (tmp_path / "t").write_text("".join(f"{right * 4} {right}\n" for right in ("read", "write", "admin")))
    tls = ssl.create_default_context(cafile=tmp_path / "c")
    with served(tmp_path, 1, f"?tokens={tmp_path}/t&certificate={tmp_path}/c&key={tmp_path}/k", tls) as (port,):
        for right, expected in {"none": [401] * 4, "read": [200, 403, 403, 403], "write": [200, 200, 200, 403]}.items():
            for value in (f"Bearer {right * 4}", "Basic " + base64.b64encode(f"u:{right * 4}".encode()).decode()):
                ask = partial(request, port, body=["select 1"], headers={"Authorization": value}, tls=tls)
                assert [ask(f"/db/{path}")[0] for path in ("query", "execute", "request", "load")] == expected
        with closing(dbapi2.connect("https", "127.0.0.1", port, tls, "anyone", "admin" * 4)) as db:
            assert db.execute("select 7").fetchone()[0] == 7


@pytest.mark.slow
@pytest.mark.process
@pytest.mark.server
@pytest.mark.skipif(shutil.which("curl") is None, reason="curl is not installed")
def test_rqlite_and_sql_command_examples_print_the_documented_output(tmp_path):
    (port,), docs = free_ports(1), Path(__file__).parents[3] / "docs"
    text = (docs / "rqlite.md").read_text().replace("4001", str(port)) + section("sqlite.md", "The sql command")
    with dev(*re.search(r"(?m)^raftplug dev (.*)", text)[1].split()) as cluster:
        script = "".join(re.findall(r"(?s)```sh\n(.*?)```", text))
        printed, shown = cluster.shell(script, tmp_path), shown_output(text)
        assert shown and set(shown) <= set(printed.splitlines()) and '"error"' not in printed, printed
        program = re.search(r"(?s)```python\n(.*?)```", text)[1]
        assert subprocess.check_output([sys.executable, "-c", program], text=True) == "bolt\n"


@pytest.mark.slow_cases
@pytest.mark.parametrize(
    ("kind", "stored", "shown"),
    [
        ("TIMESTAMP", "2024-01-02 03:04:05", "2024-01-02T03:04:05Z"),
        ("datetime", "2024-01-02T03:04:05.120+02:00", "2024-01-02T03:04:05.12+02:00"),
        ("date", "2024-01-02", "2024-01-02T00:00:00Z"),
        ("date", 86_400, "1970-01-02T00:00:00Z"),
        ("date", 1_700_000_000_500, "2023-11-14T22:13:20.5Z"),
        ("date", "2024-13-02", "2024-13-02"),
        ("boolean", 0, False),
        ("text", "2024-01-02", "2024-01-02"),
    ],
)
def test_query_converts_dates_and_booleans_by_declared_type_unless_verbatim(port, kind, stored, shown):
    results(port, "execute", ["drop table t", f"create table t(v {kind})", ["insert into t values(?)", stored]])
    for option, value in (("", shown), ("?verbatim", stored)):
        assert json.dumps(results(port, f"query{option}", ["select v from t"])[0]["values"]) == json.dumps([[value]])


def test_a_nul_character_fails_only_its_statement(port):
    assert ["error" in each for each in results(port, "execute", ["select 'a\0'", insert(1)])] == [True, False]


FAMILY = [
    "create table parent(id integer primary key)",
    "create table child(id references parent on delete cascade)",
    "insert into parent values(1)",
    "insert into child values(1)",
]


@pytest.mark.slow
def test_verbatim_turns_conversions_off_and_pragma_foreign_keys_makes_drop_table_cascade(tmp_path):
    default = {"d": "2024-05-06T00:00:00Z", "t": "1970-01-01T00:00:00Z", "b": True, "x": "AP8=", "children": 1}
    verbatim = {"d": "2024-05-06", "t": 0, "b": 2, "x": "x'00ff'", "children": 0}
    row = [
        "create table v(d date, t timestamp, b boolean, x)",
        ["insert into v values('2024-05-06', 0, 2, ?)", "x'00ff'"],
    ]
    query = ["select *, (select count(*) from child) children from v"]
    with served(tmp_path, 1, "") as (port,):
        for flag, first, expected in (("", [], default), ("&verbatim", ["pragma foreign_keys=on"], verbatim)):
            for path in ("execute?", "execute?queue&wait", "request?transaction"):
                results(port, path + flag, [*first, *FAMILY, *row, "drop table parent"])
                [found] = results(port, f"query?associative{flag}", query)
                assert found["rows"] == [expected], path
                results(port, "execute", ["drop table child", "drop table v"])


@pytest.mark.parametrize("name", ["convert_dates", "convert_booleans", "convert_hex", "drop_cascades"])
def test_service_url_with_an_unknown_option_is_refused(name):
    with pytest.raises(InvalidArgument, match=f"unknown option '{name}'"):
        service.check(f"rqlite://127.0.0.1:4001?{name}=false")


@pytest.mark.parametrize("path", ["execute", "request", "execute?queue&wait"])
def test_string_of_statements_stops_at_its_first_error_and_other_elements_run(port, path):
    script = f"{insert(2)}; {insert(1)}; delete from t"
    found = results(port, path, [insert(1), insert(1), insert(3), script, f"{insert(4)}; {insert(5)}", insert(6)])
    errors = [True, True] if "queue" in path else [False, True, False, True, False, False]
    assert ["error" in each for each in found] == errors
    assert ids(port) == [1, 2, 3, 4, 5, 6]


def test_one_error_among_many_strings_takes_few_commits(port):
    def index(body):
        return request(port, "/db/execute?raft_index", body)[1]["raft_index"]

    before = index([insert(101)])
    assert index([f"{insert(n)}; {insert(n + 1000)}" for n in range(1, 201)]) - before < 40
    assert ids(port) == [*range(1, 201), *(n for n in range(1001, 1201) if n != 1101)]


@pytest.mark.parametrize("seed", range(5))
def test_strings_with_random_errors_store_what_they_would_one_by_one(port, seed):
    rng, stored, errors = random.Random(seed), set(), []
    body = [[rng.randint(1, 60) for _ in range(rng.choice([1, 1, 2, 5]))] for _ in range(20)]
    for numbers in body:
        errors.append(any(n in stored or stored.add(n) for n in numbers))
    found = results(port, "execute", ["; ".join(map(insert, numbers)) for numbers in body])
    assert ["error" in each for each in found] == errors and ids(port) == sorted(stored)


def test_pragma_and_last_rowid_of_a_string_apply_only_from_their_place_on(port):
    results(port, "execute", ["create table c(a references t deferrable initially deferred)"])
    orphan, copy = "insert into c values(9)", "insert into c values(last_insert_rowid())"
    body = [
        f"{orphan}; {insert(1)}",
        f"{insert(2)}; {insert(2)}",
        copy,
        "pragma foreign_keys=off",
        f"{orphan};{orphan}",
    ]
    found = results(port, "execute", body)
    rows = results(port, "request", ["select a from c", "drop table c"])[0]["values"]
    assert ["error" in each for each in found] == [True, True, False, False, False] and rows == [[2], [9], [9]]


@pytest.mark.parametrize("row", [1, 2000], ids=["first page", "later page"])
def test_infinity_fails_only_its_own_result(port, row):
    queries = ["select -9e999", f"select iif(n = {row}, 9e999, n), v from ({MANY})", "select 1.5"]
    small, large, last = results(port, "query", queries)
    assert "infinite" in small["error"] and "infinite" in large["error"] and last["values"] == [[1.5]]
    assert ("values" in large) == (row > 1)
