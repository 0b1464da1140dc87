"""Tests that the connection settings of Celery's Redis broker and backend work the same way with raftplug."""

import contextlib
import ssl
import time
from pathlib import Path
from urllib.parse import urlencode

import pytest
import redis
from celery import Celery
from kombu import Connection
from kombu.exceptions import OperationalError
from raftplug_queue.celery.broker import broker_of
from raftplug_queue.celery.options import parse
from raftplug_queue.celery.servers import WithObjects

from raftplug.errors import InvalidArgument
from raftplug.transport.redis.routes import route
from raftplug.transport.servers import transport_url
from support import shapes

pytestmark = pytest.mark.server
PASSWORD = "s3cret:@ %x"


class Provider(redis.CredentialProvider):
    def get_credentials(self):
        return "app", PASSWORD


@pytest.fixture(scope="module")
def secure(tmp_path_factory):
    with shapes.Single(tmp_path_factory.mktemp("tls"), "tls") as shape:
        shape.primary.ask("CONFIG", "SET", "tls-auth-clients", "no")
        shape.primary.ask("ACL", "SETUSER", "app", "on", f">{PASSWORD}", "~*", "&*", "+@all")
        yield shape


def app(**settings):
    made = Celery(set_as_current=False)
    made.conf.update(settings)
    return made


def login_of(options):
    """Connect as raftplug does, and return the user and the database."""
    assert "s3cret" not in f"{options!r} {options.place!r} {options.uri()}"
    (server,) = options.place.urls
    url = transport_url(server.pool() if isinstance(server, WithObjects) else server, None, None)
    with contextlib.closing(route(url)) as found:
        connection = found.connect(found.address(b""))
    connection.send_command("CLIENT", "INFO")
    fields = dict(each.split("=") for each in connection.read_response().decode().split())
    connection.disconnect()
    return fields["user"], int(fields["db"])


def compare_brokers(url, **settings):
    with app(broker_url=url, **settings).connection_for_write() as theirs:
        expected = theirs.ensure_connection(max_retries=0).default_channel.client.client_info()
    ours = app(broker_url=f"raftplug+{url}", result_backend="raftplug://", **settings)
    options = ours.connection_for_write().transport.options
    assert login_of(options) == (expected["user"], expected["db"])
    assert len({options.place, ours.backend._options.place}) == 1, "they share a client"


def test_tls_and_login_settings_connect_as_they_do_with_the_redis_broker(secure):
    place, pem = f"127.0.0.1:{secure.primary.port}/2", Path(secure.tls["ssl_ca_certs"])
    unverified = f"{place}?ssl_cert_reqs=CERT_NONE"
    compare_brokers(f"rediss://{place}?ssl_cert_reqs=CERT_REQUIRED&{urlencode(secure.tls)}")
    compare_brokers(f"redis://{unverified}&heartbeat=10")
    compare_brokers(f"rediss://app:{PASSWORD}@{unverified}")
    compare_brokers(f"rediss://app:{PASSWORD}@{unverified}", broker_user="guest", broker_password="guest")
    for tls in (
        {"ssl_cert_reqs": "none"},
        {"ssl_cert_reqs": ssl.CERT_NONE, "ssl_ca_certs": None, "ssl_validate_ocsp": False},
        {"ssl_ca_certs": pem, "ssl_min_version": ssl.TLSVersion.TLSv1_2, "ssl_ciphers": "HIGH"},
        {"ssl_ca_data": pem.read_text(), "ssl_check_hostname": False},
        {"ssl_ca_data": ssl.PEM_cert_to_DER_cert(pem.read_text())},
        {**secure.tls, "ssl_password": lambda: "unused"},
    ):
        compare_brokers(f"redis://{place}", broker_use_ssl=tls)


@pytest.mark.parametrize("value", [False, True])
def test_transport_option_fail_fast_is_refused_instead_of_ignored(value):
    with pytest.raises(InvalidArgument, match="'fail_fast': remove it"):
        parse(["raftplug+memory://a"], {"fail_fast": value})


def test_a_credential_provider_is_loaded_by_its_name(secure):
    url = f"raftplug+rediss://:old@127.0.0.1:{secure.primary.port}/2?ssl_cert_reqs=CERT_NONE"
    assert login_of(Connection(f"{url}&credential_provider={__name__}.Provider").transport.options) == ("app", 2)


def test_broker_user_and_password_log_in_as_they_do_with_the_redis_broker(secure):
    place = f"127.0.0.1:{secure.primary.port}/2?ssl_cert_reqs=CERT_NONE"
    compare_brokers(f"rediss://{place}", broker_user="app", broker_password=PASSWORD)
    compare_brokers(f"rediss://:{PASSWORD}@{place}", broker_user="app")
    compare_brokers(f"rediss://app@{place}", broker_user="guest", broker_password=PASSWORD)


@pytest.mark.parametrize("login", [{"redis_password": PASSWORD}, {"redis_backend_credential_provider": Provider()}])
def test_backend_honors_the_login_and_tls_settings_of_the_redis_backend(secure, login):
    url = f"raftplug+rediss://app@127.0.0.1:{secure.primary.port}/1"
    made = app(
        broker_url="memory://", result_backend=url, redis_backend_use_ssl={"ssl_cert_reqs": "CERT_NONE"}, **login
    )
    assert login_of(made.backend._options) == ("app", 1)


def test_unix_socket_url_connects_as_it_does_with_the_redis_broker(secure, socket_path):
    secure.server(f'unixsocket "{socket_path}"')
    compare_brokers(f"redis+socket://{socket_path}?virtual_host=3")


@pytest.mark.slow
def test_sentinel_kwargs_configure_tls_for_the_sentinels(tmp_path):
    with shapes.Sentinel(tmp_path, "tls") as shape:
        url = "".join(f"sentinel://127.0.0.1:{each.port}/1;" for each in shape.sentinels)
        options = {"master_name": "main", "sentinel_kwargs": {"ssl": True, **shape.tls, "ssl_cert_reqs": ssl.CERT_NONE}}
        compare_brokers(url, broker_use_ssl=shape.tls, broker_transport_options=options)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("query", "cause"), [("", "self.signed.*ssl_ca_certs"), ("?ssl_ca_certs=none.pem", "none.pem: No such file")]
)
def test_connection_error_names_the_tls_failure_even_after_a_slow_handshake(secure, query, cause, monkeypatch):
    connect = redis.SSLConnection.connect
    monkeypatch.setattr(redis.SSLConnection, "connect", lambda self: time.sleep(1.2) or connect(self))
    connection = Connection(f"raftplug+rediss://127.0.0.1:{secure.primary.port}{query}", connect_timeout=60)
    with broker_of(connection.transport.options.place).client, pytest.raises(OperationalError, match=cause):
        connection.ensure_connection(max_retries=0)


@pytest.mark.parametrize("scheme", ["redis", "sentinel"])
@pytest.mark.parametrize("character", "?/#@:&% ")
def test_repr_hides_a_password_that_contains_url_delimiters(scheme, character):
    connection = Connection(f"raftplug+{scheme}://:s3cret{character}s3cret@h/0", transport_options={"master_name": "m"})
    assert "s3cret" not in f"{connection!r} {connection.transport.options!r}"


def test_broker_port_and_vhost_apply_as_they_do_with_the_redis_broker(secure):
    port, query = secure.primary.port, "?ssl_cert_reqs=CERT_NONE"
    compare_brokers(f"rediss://127.0.0.1{query}", broker_port=port, broker_vhost="3")
    compare_brokers(f"rediss://127.0.0.1:{port}/2{query}", broker_port=1, broker_vhost="3")
    compare_brokers(f"rediss://127.0.0.1:{port}{query}", broker_vhost="/")
    compare_brokers(f"rediss://127.0.0.1:{port}/2{query}", broker_vhost="shop")
    with pytest.raises(InvalidArgument, match="broker_vhost"):
        Connection("raftplug+redis://127.0.0.1", virtual_host="shop").transport  # noqa: B018


@pytest.mark.parametrize(
    ("url", "completed"),
    [
        ("redis://", "redis://cache:7000/3"),
        ("redis://:pw@[::1]/?ssl=false", "redis://:pw@[::1]:7000/3?ssl=false"),
        ("redis://own:1/0", "redis://own:1/0"),
        ("redis://own:1?db=0", "redis://own:1?db=0"),
        ("redis+socket:///run/redis", "unix:///run/redis?db=3"),
        ("memory://a", "memory://a"),
    ],
)
def test_backend_takes_what_its_url_lacks_from_the_settings_of_the_redis_backend(url, completed):
    made = app(
        broker_url="memory://", result_backend=f"raftplug+{url}", redis_host="cache", redis_port=7000, redis_db=3
    )
    assert made.backend._options.place.urls == (completed,)
