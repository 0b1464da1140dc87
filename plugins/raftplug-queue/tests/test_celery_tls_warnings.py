"""Tests for Celery TLS settings that could verify less than the user may expect."""

import ssl

import pytest
import redis
from raftplug_queue.celery import servers

from raftplug.errors import InvalidArgument


@pytest.mark.parametrize(("query", "tls"), [("", {"ssl_cert_reqs": None}), ("?ssl_cert_reqs=None", None)])
def test_ssl_cert_reqs_of_none_is_refused(query, tls):
    with pytest.raises(InvalidArgument, match='set it to "required"'):
        servers.translate(f"raftplug+rediss://localhost{query}", {}, tls, {})


@pytest.mark.parametrize(
    ("query", "given", "level"),
    [("?ssl_cert_reqs=required", None, "required"), ("", ssl.CERT_NONE, "none"), ("", "none", "none")],
)
def test_explicit_ssl_cert_reqs_is_used(query, given, level):
    (server,) = servers.translate(f"raftplug+rediss://localhost{query}", {}, {"ssl_cert_reqs": given}, {})
    assert f"ssl_cert_reqs={level}" in server


@pytest.mark.parametrize(
    ("tls", "verifies"), [({}, True), ({"ssl_check_hostname": False}, False), ({"ssl_cert_reqs": "none"}, False)]
)
def test_host_name_is_verified_with_a_credential_provider_whatever_the_default_of_redis_py(tls, verifies):
    login = {"credential_provider": redis.UsernamePasswordCredentialProvider("a", "b")}
    (server,) = servers.translate("raftplug+rediss://localhost", {}, tls or True, login)
    assert server.pool().connection_kwargs["ssl_check_hostname"] is verifies
