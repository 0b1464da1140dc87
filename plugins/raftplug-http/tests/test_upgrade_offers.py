"""A request that offers another protocol, as Java and `curl --http2` do, is served as if it did not."""

import json
import random
import socket
from http.client import HTTPResponse
from urllib.parse import urlsplit

import pytest
from raftplug_http.access import Access
from raftplug_http.protocol import Protocol
from served import served
from starlette.requests import Request
from starlette.responses import Response

OFFERS = [
    b"Connection: Upgrade, HTTP2-Settings\r\nUpgrade: h2c\r\nHTTP2-Settings: AAMAAABk\r\n",
    b"upgrade:websocket\r\nUPGRADE: TLS/1.2\r\nconnection: keep-alive, upgrade\r\n",
    b"",
]


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    with served(tmp_path_factory.mktemp("offers")) as cluster:
        yield cluster.urls["n1"]


def request(line, offer, body, is_chunked=False):
    head = b"%b HTTP/1.1\r\nHost: 127.0.0.1\r\n%b" % (line, offer)
    if is_chunked:
        return head + b"Transfer-Encoding: chunked\r\n\r\n%x\r\n%b\r\n0\r\n\r\n" % (len(body), body)
    return head + b"Content-Length: %d\r\n\r\n%b" % (len(body), body)


@pytest.mark.parametrize("offer", OFFERS)
def test_txn_body_is_evaluated_even_if_the_request_has_an_upgrade_header(url, offer, caplog):
    with socket.create_connection(("127.0.0.1", urlsplit(url).port), 30) as connection:
        for version, succeeds in (("7", False), ("0", True)):
            txn = {"compare": [{"key": "YQ==", "target": "VERSION", "result": "EQUAL", "version": version}]}
            connection.sendall(request(b"POST /v3/kv/txn", offer, json.dumps(txn).encode()))
            response = HTTPResponse(connection)
            response.begin()
            assert (response.status, json.load(response).get("succeeded", False)) == (200, succeeds)
    assert "upgrade request" not in caplog.text


@pytest.mark.parametrize("read_bytes", [1, 2, 7, 8, 9, 100, 65_536])
def test_pipelined_bodies_arrive_unchanged_however_the_bytes_are_split(url, read_bytes, monkeypatch):
    receive = Protocol.data_received

    def receive_in_pieces(protocol, data):
        for start in range(0, len(data), read_bytes):
            receive(protocol, data[start : start + read_bytes])

    async def record(access, scope, receive, send):
        received.append(await Request(scope, receive).body())
        await Response()(scope, receive, send)

    received = []
    draw = random.Random(read_bytes)
    bodies = [b"text\r\n" + draw.choice(OFFERS) for _ in range(12)]
    requests = [request(b"PUT /any", draw.choice(OFFERS), body, draw.random() < 0.5) for body in bodies]
    monkeypatch.setattr(Protocol, "data_received", receive_in_pieces)
    monkeypatch.setattr(Access, "__call__", record)
    with socket.create_connection(("127.0.0.1", urlsplit(url).port), 30) as connection:
        connection.sendall(b"".join(requests) + request(b"PUT /any", b"Connection: close\r\n", b"last"))
        while connection.recv(65_536):
            pass
    assert received == [*bodies, b"last"]
