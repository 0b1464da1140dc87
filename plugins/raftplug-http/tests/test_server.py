"""Tests for the HTTP server: TLS, cross-site requests, limits, timeouts, and the fast path that bypasses uvicorn."""

from __future__ import annotations

import contextlib
import http.client
import socket
import ssl
import subprocess
import sys
import time
import urllib.request
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from raftplug_http.protocol import Connections, Protocol
from served import ask, served, wait_until_ready

from raftplug import Node
from raftplug.errors import InvalidArgument
from raftplug.kit.listener import Connection
from raftplug.plugins import Plugins


def test_https_with_the_clients_option_requires_a_client_certificate(tmp_path: Path) -> None:
    certificate, key = tmp_path / "n1.pem", tmp_path / "n1.key"
    subject = ["-subj", "/CN=localhost", "-addext", "subjectAltName=IP:127.0.0.1", "-days", "2"]
    files = ["-keyout", key, "-out", certificate]
    command = ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes"]
    subprocess.run([*command, *subject, *files], check=True, capture_output=True)
    context = ssl.create_default_context(cafile=certificate)
    more = f"?certificate={certificate}&key={key}&clients={certificate}"
    with served(tmp_path / "data", more=more, scheme="https") as cluster:
        (url,) = cluster.urls.values()
        own = ssl.create_default_context(cafile=certificate)
        own.load_cert_chain(certificate, key)
        wait_until_ready(url, own)
        with pytest.raises(OSError):  # noqa: PT011  (The text depends on who notices first.)
            urllib.request.urlopen(f"{url}/readyz", timeout=5, context=context)


def test_status_and_member_list_show_the_advertise_url(tmp_path: Path) -> None:
    with served(tmp_path, more="?advertise=https://n1.example:8443") as cluster:
        (url,) = cluster.urls.values()
        assert ask(f"{url}/status")[1]["me"] == {"id": "n1", "address": "https://n1.example:8443"}
        (member,) = ask(f"{url}/v3/cluster/member/list", {})[1]["members"]
        assert member["clientURLs"] == ["https://n1.example:8443"]


def test_cross_site_origin_or_host_gets_status_403_if_no_tokens_are_configured(tmp_path: Path) -> None:
    with served(tmp_path) as cluster:
        (url,) = cluster.urls.values()
        port = urlsplit(url).port
        for headers, status in (
            ({"Origin": url}, 200),
            ({"Origin": "https://example.org"}, 403),
            ({"Origin": "null"}, 403),
            ({"Host": f"localhost:{port}"}, 200),
            ({"Host": f"example.org:{port}", "Origin": f"http://example.org:{port}"}, 403),
        ):
            assert ask(f"{url}/v3/kv/put", {"key": "YQ=="}, headers=headers)[0] == status, headers


def test_server_enforces_its_limits_on_streams_requests_and_body_size(tmp_path: Path) -> None:
    with served(tmp_path, more="?streams=2&requests=3") as cluster:
        (url,) = cluster.urls.values()
        with contextlib.ExitStack() as open_streams:
            for _ in range(2):
                open_streams.enter_context(urllib.request.urlopen(f"{url}/watch", timeout=30))
            assert ask(f"{url}/watch")[0] == 429
            assert ask(f"{url}/key/a")[0] == 200
            address = urlsplit(url)
            for _ in range(3):  # Occupy every slot with a request whose body never arrives.
                slow = open_streams.enter_context(socket.create_connection((address.hostname, address.port)))
                slow.sendall(
                    b"POST /key HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: 9\r\nExpect: 100-continue\r\n\r\n"
                )
                assert slow.recv(100).startswith(b"HTTP/1.1 100")
            assert ask(f"{url}/key/a") == (
                429,
                {"code": 8, "error": "etcdserver: too many requests", "message": "etcdserver: too many requests"},
            )
        status, answer = ask(f"{url}/v3/kv/put", b"[" + b" " * (3 << 20))
        assert (status, answer["code"], answer["error"]) == (400, 3, "etcdserver: request is too large")


def test_server_disconnects_clients_that_never_complete_their_request_headers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("uvicorn.__version__", "0.999.0")  # The bounds hold with any version.
    with served(tmp_path, more="?streams=1&requests=4") as cluster, contextlib.ExitStack() as ending:
        (url,) = cluster.urls.values()
        address = urlsplit(url).hostname, urlsplit(url).port
        whole = b"GET /healthz HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n"

        def connect(data: bytes) -> socket.socket:
            found = ending.enter_context(socket.create_connection(address, timeout=60))
            found.sendall(data)
            return found

        def is_cut_off(client: socket.socket) -> bool:
            try:
                return client.recv(1) == b""
            except ConnectionResetError:
                return True

        def answers(client: socket.socket) -> bool:
            found = b""
            while not found.endswith(b"ok\n"):
                found += client.recv(1000)
            return found.startswith(b"HTTP/1.1 200")

        idle = connect(whole)
        assert answers(idle)
        endless = connect(whole[:-2])
        with pytest.raises(OSError):  # noqa: PT011  (The text depends on who notices first.)
            endless.sendall((b"X: " + b"x" * 10_000 + b"\r\n") * 3_000)
        monkeypatch.setattr(Protocol, "patience_s", 0.2)
        silent = [connect(data) for data in (b"", whole[:20], *[b""] * 20)]  # More than the connection limit.
        assert all(map(is_cut_off, silent))
        monkeypatch.undo()
        idle.sendall(whole)
        assert answers(idle)
        assert ask(f"{url}/healthz")[0] == 200


@pytest.mark.slow
def test_idle_timeout_closes_keep_alive_connections_but_not_watch_streams(tmp_path, monkeypatch):
    with served(tmp_path) as cluster, contextlib.ExitStack() as ending:
        (url,) = cluster.urls.values()
        monkeypatch.setattr(Protocol, "idle_s", 1.0)

        def post(path, body):
            client = ending.enter_context(
                contextlib.closing(http.client.HTTPConnection(urlsplit(url).netloc, timeout=60))
            )
            client.request("POST", path, body)
            return client.sock, client.getresponse()

        _, events = post("/v3/watch", b'{"create_request": {"key": "YQ=="}}')
        assert b"created" in events.readline()
        for path in ("/v3/kv/range", "/v3/maintenance/status"):  # Answered directly, and by uvicorn.
            idle, answer = post(path, b'{"key": "YQ=="}')
            assert answer.status == 200 and answer.read()
            assert idle.recv(1) == b""
        assert ask(f"{url}/v3/kv/put", {"key": "YQ=="})[0] == 200
        assert b"events" in events.readline()


@pytest.mark.parametrize("is_body_late", [False, True])
def test_small_kv_requests_bypass_uvicorn_even_after_uvicorn_served_the_connection(tmp_path, monkeypatch, is_body_late):
    """The status route does not wait for its request's body.  What arrives with that late body goes to uvicorn too."""
    forwarded, application = [], Connections.application

    async def record(connections, scope, receive, send):
        forwarded.append(scope["path"])
        await application(connections, scope, receive, send)

    body = b'{"key": "YQ=="}'
    put_head, status_head, range_head = (
        b"POST /v3/%b HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: %d\r\n\r\n" % (path, len(body))
        for path in (b"kv/put", b"maintenance/status", b"kv/range")
    )
    put_writes = [put_head, body]
    if is_body_late:
        status_writes = [status_head]
        range_writes = [body + range_head, body]
        expected = ["/v3/maintenance/status", "/v3/kv/range"]
    else:
        status_writes = [status_head + body]
        range_writes = [range_head, body]
        expected = ["/v3/maintenance/status"]
    monkeypatch.setattr(Connections, "application", record)
    with served(tmp_path) as cluster:
        (url,) = cluster.urls.values()
        forwarded.clear()
        with socket.create_connection((urlsplit(url).hostname, urlsplit(url).port), timeout=60) as client:
            for writes in (put_writes, status_writes, range_writes, put_writes):
                for data in writes:
                    client.sendall(data)
                with http.client.HTTPResponse(client) as answer:
                    answer.begin()
                    assert answer.status == 200 and answer.read() and answer.headers["Date"].endswith(" GMT")
    assert forwarded == expected


def test_accepted_connections_have_tcp_nodelay_set(tmp_path, monkeypatch):
    options, begin = [], Connection.begin

    def record(connection):
        options.append(connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY))
        begin(connection)

    monkeypatch.setattr(Connection, "begin", record)
    with served(tmp_path) as cluster:
        (url,) = cluster.urls.values()
        assert ask(f"{url}/healthz") == (200, "ok\n")
    assert options and all(options)


@pytest.mark.slow
def test_responses_are_the_same_for_whole_pipelined_and_fragmented_requests(tmp_path: Path) -> None:
    with served(tmp_path) as cluster:
        (url,) = cluster.urls.values()
        address = urlsplit(url).hostname, urlsplit(url).port

        def request(path: str, body: bytes, more: bytes = b"") -> bytes:
            head = b"POST /v3/kv/%b HTTP/1.1\r\nHost: 127.0.0.1\r\n%b" % (path.encode(), more)
            return head + b"Content-Length: %d\r\n\r\n%b" % (len(body), body)

        def answers(pieces: list[bytes], count: int) -> list[tuple[int, bytes]]:
            found = []
            with socket.create_connection(address, timeout=60) as client:
                for piece in pieces:
                    client.sendall(piece)
                    time.sleep(0.01)  # So that each piece arrives separately.
                stream = client.makefile("rb")
                for _ in range(count):
                    status = int(stream.readline().split()[1])
                    headers = http.client.parse_headers(stream)
                    found.append((status, stream.read(int(headers["Content-Length"]))))
            return found

        ask(f"{url}/v3/kv/put", {"key": "YQ==", "value": "Yg=="})
        bodies = (b'{"key": "YQ=="}', b"{", b'{"key": "!"}', b"{}")
        whole = [answers([request("range", body)], 1)[0] for body in bodies]
        assert [status for status, _ in whole] == [200, 400, 400, 400] and b'"value":"Yg=="' in whole[0][1]
        requests = [request("range", body) for body in bodies]
        together = b"".join(requests)
        assert answers([together], 4) == whole
        assert answers(requests, 4) == whole
        assert answers([together[at : at + 50] for at in range(0, len(together), 50)], 4) == whole
        for at in range(1, len(requests[0])):
            assert answers([requests[0][:at], requests[0][at:]], 1) == whole[:1], at
        assert answers([request("range", bodies[0], b"Connection: close\r\n")], 1) == whole[:1]


def test_missing_httptools_module_fails_node_creation_before_any_file_is_written(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("raftplug_http.server", "raftplug_http.protocol", "raftplug_http.heads"):
        monkeypatch.delitem(sys.modules, name)
    monkeypatch.setitem(sys.modules, "httptools", None)
    options = {"peers": ["n1"], "machine": "kv", "url": "memory://missing", "data_dir": tmp_path / "n1"}
    with pytest.raises(InvalidArgument, match=r"service 'http'.*raftplug-http: .*ModuleNotFoundError: .*httptools"):
        Node("n1", bootstrap=True, serve=["http://127.0.0.1:0"], plugins=Plugins().load(), **options)
    assert not (tmp_path / "n1").exists()
