"""Tests for Celery TLS settings that could verify less than the user may expect."""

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
    ("tls", "verifies"), [({}, True), ({"ssl_check_hostname": False}, False), ({"ssl_cert_reqs": "none"}, False)]
)
def test_host_name_is_verified_with_a_credential_provider_whatever_the_default_of_redis_py(tls, verifies):
    login = {"credential_provider": redis.UsernamePasswordCredentialProvider("a", "b")}
    (server,) = servers.translate("raftplug+rediss://localhost", {}, tls or True, login)
    assert server.pool().connection_kwargs["ssl_check_hostname"] is verifies
