"""A request that is refused before its body has arrived gets its response, and the rest of the body is discarded."""

import socket
import urllib.error
import urllib.request
from http.client import HTTPResponse
from urllib.parse import urlsplit

import pytest
from raftplug_http.protocol import Protocol
from served import served

TOKEN = "t" * 16
HEAD = b"POST /v3/kv/put HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: %d\r\n\r\n"


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    directory = tmp_path_factory.mktemp("early")
    (directory / "tokens").write_text(f"{TOKEN} read")
    with served(directory, more=f"?tokens={directory}/tokens") as cluster:
        yield cluster.urls["n1"]


@pytest.fixture
def connection(url):
    with socket.create_connection(("127.0.0.1", urlsplit(url).port), 30) as connected:
        yield connected


def status_on(connection):
    with HTTPResponse(connection) as response:
        response.begin()
        response.read()
        return response.status


@pytest.mark.parametrize(("token", "status"), [("", 401), (TOKEN, 403)])
def test_urllib_gets_the_status_of_a_refused_upload_instead_of_a_reset(url, token, status):
    request = urllib.request.Request(f"{url}/v3/kv/put", bytes(32 << 20), {"Authorization": token})
    with pytest.raises(urllib.error.HTTPError) as raised:
        urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=60)
    with raised.value as response:
        assert response.code == status


def test_connection_serves_the_next_request_once_a_refused_body_has_arrived(connection):
    connection.sendall(HEAD % 5)
    assert status_on(connection) == 401
    connection.sendall(b"12345GET /healthz HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n")
    assert status_on(connection) == 200


@pytest.mark.parametrize(("limit", "value", "sent"), [("drain_bytes", 1000, 1001), ("patience_s", 0.5, 1)])
def test_refused_body_is_discarded_only_up_to_a_size_and_a_time(connection, monkeypatch, limit, value, sent):
    monkeypatch.setattr(Protocol, "patience_s", 600)
    monkeypatch.setattr(Protocol, limit, value)
    connection.sendall(HEAD % 1_000_000)
    assert status_on(connection) == 401
    connection.sendall(bytes(sent))
    assert connection.recv(1) == b""
