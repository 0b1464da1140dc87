"""A failed handshake names its cause, and never the password."""

import contextlib
import socket
import ssl
import threading

import pytest
import redis

from raftplug.cli.options import Target
from raftplug.transport.redis.errors import Lost, may_pass
from raftplug.transport.redis.objects import url_of
from raftplug.transport.redis.routes import route
from raftplug.transport.redis.url import parse
from support import servers
from support.certificates import write_certificates

start_server = servers.start_server
PASSWORD = "s3cret" * 40  # Longer than the part that Redis echoes in an error.


def failure(url):
    with contextlib.closing(route(url)) as found, pytest.raises(Lost) as caught:
        found.connect(found.address(b""))
    error = caught.value
    while error is not None:
        assert "s3cret" not in repr(error)
        error = error.__cause__ or error.__context__
    return str(caught.value)


def test_a_server_without_hello_or_auth_does_not_put_the_password_into_an_error(start_server):
    port = start_server("--rename-command", "HELLO", "", "--rename-command", "AUTH", "").port
    place = f"127.0.0.1:{port}"
    assert "protocol=2" in failure(f"redis://:{PASSWORD}@{place}")
    assert "protocol=2" in failure(f"redis+cluster://:{PASSWORD}@{place}")
    assert "protocol=2" in failure(f"redis+sentinel://{place}/service?sentinel_password={PASSWORD}")
    assert "unknown command" in failure(f"redis://user:{PASSWORD}@{place}?protocol=2")
    provider = redis.UsernamePasswordCredentialProvider("user", PASSWORD)
    assert "unknown command" in failure(
        url_of(redis.Redis("127.0.0.1", port, credential_provider=provider, protocol=2))
    )


@pytest.mark.parametrize("word", ["ERR", "NOPERM", "DENIED"])
def test_error_omits_a_part_of_the_password_that_a_proxy_echoes(word):
    with contextlib.closing(servers.TcpServer(f"-{word} bad token {PASSWORD[:20]}\r\n".encode())) as proxy:
        assert "bad token" in failure(f"redis://:{PASSWORD}@127.0.0.1:{proxy.port}")


def test_the_repr_of_a_target_or_parsed_url_has_no_password():
    assert "s3cret" not in repr(Target("redis://:s3cret@h", "group", "prefix", ("s3cret",)))
    assert "s3cret" not in repr(parse("rediss+sentinel://:s3cret@h/m?sentinel_password=s3cret&ssl_password=s3cret"))


@pytest.mark.parametrize("level", ["none", "optional", "required"])
def test_ssl_cert_reqs_accepts_celerys_spelling(level):
    assert parse(f"rediss://h?ssl_cert_reqs=CERT_{level.upper()}") == parse(f"rediss://h?ssl_cert_reqs={level}")


@pytest.mark.parametrize("option", ["ssl_ca_certs", "ssl_certfile"])
def test_a_tls_file_that_is_missing_or_malformed_is_named(option, tmp_path):
    path = tmp_path / "file.pem"
    with contextlib.closing(servers.TcpServer(None)) as server:
        url = f"rediss://127.0.0.1:{server.port}?{option}={path}"
        missing = failure(url)
        path.write_text("no certificate")
        malformed = failure(url)
    assert f"{option} {path}" in missing and "No such file" in missing and may_pass(missing)
    assert f"{option} {path}" in malformed and not may_pass(malformed)


def failure_with_client_certificate(directory, name, sends_alert):
    """Connect to a TLS server that verifies the certificate, or to one that just closes the connection."""
    ca, files = write_certificates(directory)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)  # Since Python 3.13, the default context is stricter than Redis.
    context.load_verify_locations(ca)
    context.verify_mode = ssl.CERT_REQUIRED
    context.load_cert_chain(files["CA without keyUsage"])
    context.maximum_version = ssl.TLSVersion.TLSv1_2  # The client then reads the alert before it writes a command.

    def serve():
        with listener.accept()[0] as connection, contextlib.suppress(ssl.SSLError):
            if sends_alert:
                context.wrap_socket(connection, server_side=True)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(target=serve, daemon=True).start()
        options = f"ssl_cert_reqs=none&socket_connect_timeout=30&ssl_certfile={files[name]}"
        return failure(f"rediss://127.0.0.1:{listener.getsockname()[1]}?{options}")


def test_expired_client_certificate_is_named_if_the_server_refuses_it(tmp_path):
    text = failure_with_client_certificate(tmp_path, "expired", sends_alert=True)
    assert "refuses the TLS client certificate" in text and "expired" in text and not may_pass(text)


@pytest.mark.parametrize("name", ["expired", "another CA"])
def test_closed_connection_names_the_client_certificate_only_if_it_has_expired(tmp_path, name):
    text = failure_with_client_certificate(tmp_path, name, sends_alert=False)
    assert ("expired" in text) == (name == "expired") and may_pass(text)
