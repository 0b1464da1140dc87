"""Tests for the warnings about Celery TLS settings that verify less than the user may expect."""

import ssl

import pytest
import redis
from raftplug_queue.celery import servers


@pytest.fixture(autouse=True)
def forget_warnings():
    servers._warn.cache_clear()


@pytest.mark.parametrize(
    ("query", "tls", "count"),
    [
        ("", {"ssl_cert_reqs": None}, 1),
        ("?ssl_cert_reqs=None", None, 1),
        ("?ssl_cert_reqs=required", {"ssl_cert_reqs": None}, 0),
        ("", {"ssl_cert_reqs": ssl.CERT_NONE}, 0),
        ("", True, 0),
    ],
)
def test_unverified_certificate_is_warned_about_once_unless_explicitly_requested(caplog, query, tls, count):
    for _ in range(2):
        servers.translate(f"raftplug+rediss://localhost{query}", {}, tls, {})
    assert caplog.text.count("is not verified") == count


@pytest.mark.parametrize(
    ("tls", "count"), [({}, 1), ({"ssl_check_hostname": False}, 0), ({"ssl_cert_reqs": "none"}, 0)]
)
def test_unverified_host_name_is_warned_about_unless_explicitly_requested(caplog, monkeypatch, tls, count):
    monkeypatch.setattr(redis, "SSLConnection", lambda ssl_check_hostname=False: None)  # The default of redis-py 5.
    login = {"credential_provider": redis.UsernamePasswordCredentialProvider("a", "b")}
    (server,) = servers.translate("raftplug+rediss://localhost", {}, tls, login)
    server.pool()
    assert caplog.text.count("host name") == count
