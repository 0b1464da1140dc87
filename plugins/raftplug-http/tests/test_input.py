"""Tests that no HTTP input causes a server error, and that common variations of valid input are accepted."""

import base64
import http.client
import json
import logging
from contextlib import closing
from urllib.parse import quote

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from raftplug_http import application
from served import ask, served

from raftplug import StateMachine

seeded = settings(max_examples=300, derandomize=True, deadline=None, database=None)
ODD = st.sampled_from([None, True, -1, 2**63, 1e400, float("nan"), "\ud800", "é", "9" * 5000, [], [{}], {"\udfff": 1}])
BYTES = st.sampled_from(["YQ==", "Yg==", "AA==", "/w", ""])
NUMBER = st.sampled_from([0, 1, "2", -1, 2**63 - 1, -(2**63)])
TEXT = st.sampled_from(
    ["", "a", "http://[", "[", "[::1]:x", "\xff", "\xb2", "-1", "9" * 18, "9" * 30, "Bearer", "stale"]
)


def fields(required=None, **optional):
    """A strategy for JSON objects with well-typed fields, in which one value may be replaced by one from ODD."""
    typed = st.fixed_dictionaries(required or {}, optional=optional)
    names = st.sampled_from([*(required or ()), *optional, "\ud800"])
    return typed | st.builds(lambda found, name, value: {**found, name: value}, typed, names, ODD)


KEY = {"key": BYTES}
RANGE = fields(KEY, range_end=BYTES, limit=NUMBER, revision=NUMBER, sort_order=NUMBER, serializable=st.booleans())
PUT = fields(KEY, value=BYTES, lease=NUMBER, prev_kv=st.booleans(), ignore_value=st.booleans())
BRANCH = st.lists(fields({"request_put": PUT}) | fields({"request_range": RANGE}), max_size=2)
BODIES = {
    "/v3/kv/range": RANGE,
    "/v3/kv/put": PUT,
    "/v3/kv/deleterange": fields(KEY, range_end=BYTES),
    "/v3/kv/txn": fields(compare=st.lists(fields(KEY, target=NUMBER, value=BYTES), max_size=2), success=BRANCH),
    "/v3/kv/compaction": fields(revision=NUMBER),
    "/v3/watch": fields({"create_request": fields(key=BYTES, range_end=BYTES, start_revision=NUMBER, filters=ODD)}),
    "/v3/lease/grant": fields(ID=NUMBER, TTL=NUMBER),
    **{f"/v3/lease/{name}": fields(ID=NUMBER) for name in ("keepalive", "revoke", "timetolive")},
    "/v3/auth/authenticate": fields(password=TEXT),
    "/key": fields(a=TEXT),
    "/join": fields({"id": st.sampled_from(["", "é", "a b"]), "addr": TEXT}),
}


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    """The URL of a node.  Fails if the node logs an error, since a stream can fail after its status was sent."""
    handler, errors = logging.Handler(logging.ERROR), []
    handler.emit = lambda record: errors.append(handler.format(record))
    with served(tmp_path_factory.mktemp("input")) as cluster:
        logging.root.addHandler(handler)
        yield cluster.urls["n1"]
        logging.root.removeHandler(handler)
    assert not errors


def status(url, *request):
    with closing(http.client.HTTPConnection(url.removeprefix("http://"), timeout=60)) as connection:
        connection.request(*request)
        with connection.getresponse() as response:
            return response.status


@seeded
@given(data=st.data(), path=st.sampled_from(list(BODIES)))
@pytest.mark.slow
def test_random_request_bodies_never_get_status_5xx(url, data, path):
    body = data.draw(BODIES[path] | ODD | st.binary(max_size=8))
    assert status(url, "POST", path, body if type(body) is bytes else json.dumps(body).encode()) < 500


@seeded
@given(
    method=st.sampled_from(["GET", "POST", "DELETE", "HEAD", "PUT"]),
    path=st.sampled_from(["/keys", "/keys/", "/watch", "/v3/cluster/member/list", "/v3/kv/range", "*", "//["])
    | st.binary(max_size=4).map(lambda key: f"/key/{quote(key)}"),
    query=st.dictionaries(st.sampled_from(["prefix", "limit", "level", "after"]), TEXT, max_size=2),
    headers=st.dictionaries(st.sampled_from(["Host", "Origin", "Authorization", "Last-Event-ID"]), TEXT, max_size=1),
)
@pytest.mark.slow
def test_random_paths_queries_and_headers_never_get_status_5xx(url, method, path, query, headers):
    pairs = "&".join(f"{name}={quote(value, encoding='latin-1')}" for name, value in query.items())
    assert status(url, method, f"{path}?{pairs}", None, headers) < 500


@pytest.mark.parametrize("depth", [1, 48, 49, 300, 20_000])
def test_nested_txn_runs_up_to_depth_48_and_is_rejected_without_effect_beyond(url, depth):
    ask(f"{url}/key", {"a": "old"})
    inner = '{"success":[{"request_put":{"key":"YQ==","value":"bmV3"}},{"request_range":{"key":"YQ=="}}]}'
    body = '{"success":[{"request_txn":' * (depth - 1) + inner + "}]}" * (depth - 1)
    found = ask(f"{url}/v3/kv/txn", body.encode())[0], ask(f"{url}/key/a")[1]["a"]
    assert found == ((200, "new") if depth <= 48 else (400, "old"))


@pytest.mark.parametrize("pairs", [{"a": "\ud800"}, {"\udfff": "a"}])
def test_post_key_error_reports_a_lone_surrogate_in_a_key_or_value(url, pairs):
    assert "lone surrogate" in ask(f"{url}/key", pairs)[1]["error"]


def test_put_accepts_line_wrapped_base64_and_a_byte_order_mark(url):
    body = json.dumps({"key": "YQ==\r\n", "value": base64.encodebytes(b"x" * 100).decode()})
    assert ask(f"{url}/v3/kv/put", body.encode("utf-8-sig"))[0] == 200
    assert ask(f"{url}/key/a")[1] == {"a": "x" * 100}


def test_delete_key_does_not_confuse_a_newline_or_invalid_utf_8_with_another_key(url):
    ask(f"{url}/key", {"k": "1", "k\n": "2", "k\ufffd": "3"})
    assert [ask(f"{url}/key/{key}", method="DELETE")[0] for key in ("k%0A", "k%FF")] == [200, 400]
    assert [each["value"] for each in ask(f"{url}/keys?prefix=k")[1]["keys"]] == ["1", "3"]


def test_kv_routes_fail_without_status_5xx_or_a_transition_if_the_machine_is_not_kv(tmp_path):
    applied = []

    class Other(StateMachine):
        def apply_transition(self, transition):
            applied.append(transition)

        def query(self, query):
            return 7

    with served(tmp_path, machine=Other) as cluster:
        url = cluster.urls["n1"]
        for each in application(cluster.nodes["n1"], "default").endpoints:
            assert status(url, min(each.methods), quote(each.path)) < 500, each.path
        assert "needs the state machine kv" in ask(f"{url}/key", {"a": "1"})[1]["error"]
    assert not applied
