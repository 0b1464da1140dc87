"""Which client certificates a node's HTTPS and gRPC services accept, and what the node logs about a refusal."""

import http.client
import ssl
from contextlib import closing

import grpc
import pytest

from raftplug.kit.listener import Listener
from raftplug.testing import NodeProcesses
from support.certificates import ACCEPTED, REFUSED, use_default_flags_of, write_certificates
from support.ports import free_ports


@pytest.fixture(scope="module")
def certificates(tmp_path_factory):
    return write_certificates(tmp_path_factory.mktemp("certificates"))


def https_answers(port, ca, certificate):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(ca)
    if certificate:
        context.load_cert_chain(certificate)
    with closing(http.client.HTTPSConnection("127.0.0.1", port, timeout=60, context=context)) as connection:
        try:
            connection.request("GET", "/status")
            return connection.getresponse().status == 200
        except (ssl.SSLError, ConnectionError):
            return False


def grpc_answers(port, ca, certificate):
    own = certificate and certificate.read_bytes()
    credentials = grpc.ssl_channel_credentials(ca.read_bytes(), own, own)
    with grpc.secure_channel(f"127.0.0.1:{port}", credentials, [("grpc.enable_http_proxy", 0)]) as channel:
        try:
            return bool(channel.unary_unary("/etcdserverpb.Maintenance/Status")(b"", timeout=60))
        except grpc.RpcError:
            return False


@pytest.mark.parametrize("python", ["3.11", "3.13"])
def test_a_listener_has_the_same_verification_flags_on_every_python(certificates, monkeypatch, python):
    use_default_flags_of(python, monkeypatch)
    ca, files = certificates
    listener = Listener(f"tcp://127.0.0.1:0?certificate={files[ACCEPTED[0]]}&clients={ca}")
    assert listener.tls.current.verify_flags == ssl.VERIFY_X509_TRUSTED_FIRST | ssl.VERIFY_X509_PARTIAL_CHAIN


@pytest.mark.slow
@pytest.mark.process
@pytest.mark.parametrize(("scheme", "answers"), [("https", https_answers), ("etcd", grpc_answers)])
def test_tls_service_accepts_only_valid_client_certificates_and_logs_each_rejection_reason(
    certificates, scheme, answers
):
    ca, files = certificates
    (port,) = free_ports(1)
    url = f"{scheme}://127.0.0.1:{port}?certificate={files[ACCEPTED[0]]}&clients={ca}"
    with NodeProcesses("kv", ["n1"], options=lambda _: ["--serve", url]) as cluster:
        node = cluster.nodes["n1"]
        node.wait_for_line("n1: serves ")
        for name in ACCEPTED:
            assert answers(port, ca, files[name]), name
        for name, reason in REFUSED.items():
            assert not answers(port, ca, files[name]), name
            node.wait_for_line(f"a TLS handshake has failed: certificate verify failed: {reason}")
        assert not answers(port, ca, None)
        node.wait_for_line("a TLS handshake has failed: peer did not return a certificate")
