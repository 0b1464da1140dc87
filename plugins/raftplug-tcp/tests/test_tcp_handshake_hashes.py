"""The handshake computes HMAC-SHA256 without OpenSSL, whose lock a forked child could inherit."""

import hmac
import sys

from raftplug_tcp.handshake import Handshake, Identity


def test_handshake_proofs_equal_hmac_sha256_without_calling_openssl():
    modules = set()
    secrets = [b"short", bytes(range(200))]
    sys.setprofile(lambda frame, event, function: event == "c_call" and modules.add(function.__module__))
    try:
        dialer, listener = (Handshake(Identity(id, "00", id), "prefix", id == "a") for id in "ab")
        dialer.greet(listener.hello)
        proofs = dialer.proofs(secrets)
    finally:
        sys.setprofile(None)
    text = b"raftplug-tcp dialer" + dialer.transcript
    assert proofs == [hmac.digest(secret, text, "sha256").hex() for secret in secrets]
    assert "_hashlib" not in modules
