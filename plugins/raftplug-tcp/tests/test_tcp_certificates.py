"""Which certificates the TCP transport accepts, in both directions, and what it says about a refusal."""

import ssl

import pytest
import test_tcp_transport

from support.certificates import ACCEPTED, REFUSED, use_default_flags_of, write_certificates

net = test_tcp_transport.net
GOOD = ACCEPTED[0]


@pytest.fixture
def options(tmp_path):
    """Returns the URL options for presenting a certificate."""
    ca, files = write_certificates(tmp_path)
    return lambda name: f"&certificate={files[name]}&ca={ca}"


@pytest.mark.parametrize("python", ["3.11", "3.13"])
@pytest.mark.parametrize("name", ACCEPTED)
def test_a_certificate_that_any_python_accepts_works_in_both_directions(net, options, monkeypatch, name, python):
    use_default_flags_of(python, monkeypatch)
    node = net.open("a", more=options(name))
    net.flow(node, net.open("~x", node, options(name)))


@pytest.mark.parametrize(("name", "reason"), REFUSED.items())
def test_a_node_refuses_a_bad_client_certificate_and_logs_the_reason(net, options, caplog, name, reason):
    client = net.open("~x", net.open("a", more=options(GOOD)), options(name))
    net.until(lambda: f"a: the TLS handshake of an incoming connection failed: {reason}" in caplog.text)
    net.until(client.problems)
    assert not client.directory()


@pytest.mark.parametrize(("name", "reason"), [*REFUSED.items(), ("wrong host", "IP address mismatch")])
def test_a_client_refuses_a_bad_node_certificate_and_reports_the_reason(net, options, name, reason):
    client = net.open("~x", net.open("a", more=options(name)), options(GOOD))
    net.until(lambda: f"TLS failed: {reason}" in str(client.problems()))
    assert not client.directory()


def test_a_node_refuses_clients_without_a_certificate_and_logs_that_once_a_minute(net, options, caplog):
    node = net.open("a", more=options(GOOD))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE

    def is_refused(client):
        try:
            assert not client.recv(1)
        except ssl.SSLWantReadError:
            return False
        except OSError:
            pass
        return True

    def connect():
        with context.wrap_socket(net.plain(node), do_handshake_on_connect=False) as client:
            client.setblocking(False)
            net.until(lambda: is_refused(client))

    connect()
    connect()
    assert caplog.text.count("PEER_DID_NOT_RETURN_A_CERTIFICATE") == 1
    node._ticks += 60
    connect()
    assert caplog.text.count("PEER_DID_NOT_RETURN_A_CERTIFICATE") == 2
