"""Certificates that a node must accept or refuse, and the CA file that it checks them against."""

import datetime
import ipaddress
import ssl
from pathlib import Path
from typing import NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

ACCEPTED = ["CA without keyUsage", "intermediate without its root"]
REFUSED = {
    "expired": "certificate has expired",
    "another CA": "unable to get local issuer certificate",
    "sibling intermediate": "unable to get local issuer certificate",
    "issuer is not a CA": "invalid CA certificate",
    "trusted issuer is not a CA": "invalid CA certificate",
}
"""OpenSSL's reason for refusing each certificate."""
_NOW = datetime.datetime.now(datetime.UTC)
_DAY = datetime.timedelta(days=1)


class _Issued(NamedTuple):
    certificate: x509.Certificate
    key: ec.EllipticCurvePrivateKey

    def pem(self):
        return self.certificate.public_bytes(serialization.Encoding.PEM)


def _issue(name, issuer=None, *, is_ca=False, host="127.0.0.1", expires=_NOW + 90 * _DAY):
    """Issue a certificate without the keyUsage extension, as a plain `openssl req -x509` does."""
    key = ec.generate_private_key(ec.SECP256R1())
    subject = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, name)])
    builder = x509.CertificateBuilder(
        issuer_name=issuer.certificate.subject if issuer else subject,
        subject_name=subject,
        public_key=key.public_key(),
        serial_number=x509.random_serial_number(),
        not_valid_before=_NOW - 2 * _DAY,
        not_valid_after=expires,
    )
    builder = builder.add_extension(x509.BasicConstraints(is_ca, None), critical=True)
    names = x509.SubjectAlternativeName([x509.IPAddress(ipaddress.ip_address(host))])
    builder = builder.add_extension(names, critical=False)
    return _Issued(builder.sign(issuer.key if issuer else key, hashes.SHA256()), key)


def write_certificates(directory: Path) -> tuple[Path, dict[str, Path]]:
    """Return the CA file, and a file with a chain and its key for each name in `ACCEPTED` and `REFUSED`.

    The additional file "wrong host" is valid, but not for 127.0.0.1.
    """
    ca = _issue("ca", is_ca=True)
    root = _issue("root", is_ca=True)
    intermediate = _issue("intermediate", root, is_ca=True)
    sibling = _issue("sibling", root, is_ca=True)
    leaf = _issue("leaf", ca)
    trusted_leaf = _issue("trusted leaf", root)
    chains = {
        "CA without keyUsage": [_issue("peer", ca)],
        "intermediate without its root": [_issue("peer", intermediate)],
        "expired": [_issue("peer", ca, expires=_NOW - _DAY)],
        "another CA": [_issue("peer", _issue("another", is_ca=True))],
        "sibling intermediate": [_issue("peer", sibling), sibling],
        "issuer is not a CA": [_issue("peer", leaf), leaf],
        "trusted issuer is not a CA": [_issue("peer", trusted_leaf)],
        "wrong host": [_issue("peer", ca, host="127.0.0.2")],
    }
    files = {name: directory / f"{number}.pem" for number, name in enumerate(chains)}
    key_format = serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    for name, chain in chains.items():
        files[name].write_bytes(b"".join(each.pem() for each in chain) + chain[0].key.private_bytes(*key_format))
    (directory / "ca.pem").write_bytes(ca.pem() + intermediate.pem() + trusted_leaf.pem())
    return directory / "ca.pem", files


def use_default_flags_of(python, monkeypatch):
    """Give `ssl.create_default_context` the verification flags that it has in Python "3.11" or "3.13"."""
    create = ssl.create_default_context

    def with_flags(*arguments, **options):
        context = create(*arguments, **options)
        context.verify_flags = ssl.VERIFY_X509_TRUSTED_FIRST
        if python == "3.13":
            context.verify_flags |= ssl.VERIFY_X509_STRICT | ssl.VERIFY_X509_PARTIAL_CHAIN
        return context

    monkeypatch.setattr(ssl, "create_default_context", with_flags)
