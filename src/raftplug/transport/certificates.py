"""Reads the expiry dates of the certificates in a PEM file (RFC 5280 §4.1), which `ssl` does not expose."""

from __future__ import annotations

import base64
import calendar
import os
import re
from contextlib import suppress
from typing import Final

from raftplug.runtime.reporters import Certificate

_PEM: Final = re.compile(rb"-----BEGIN (?:TRUSTED |X509 )?CERTIFICATE-----([^-]*)-----END")
_FILE_BYTES: Final = 4 << 20
_VERSION: Final = 0xA0
_UTC_TIME: Final = 0x17


def expiries(chain: str, authorities: str) -> tuple[Certificate, ...]:
    """Return the expiry dates of a certificate chain file and a CA file.

    The chain expires with its earliest certificate.  The CA file expires with its latest, since it may still contain
    old certificates.
    """
    found = (chain, min(_dates(chain), default=None)), (authorities, max(_dates(authorities), default=None))
    return tuple(Certificate(file, expires) for file, expires in found if expires is not None)


def certificates_in(path: str) -> list[bytes]:
    """Return the certificates in a PEM file, in DER form.  The result is empty if the file cannot be read."""
    found = []
    if os.path.isfile(path):  # A pipe can be read only once.
        with suppress(OSError), open(path, "rb") as file:
            for text in _PEM.findall(file.read(_FILE_BYTES)):
                with suppress(ValueError):
                    found.append(base64.b64decode(text))
    return found


def _dates(path: str) -> list[int]:
    dates = []
    for der in certificates_in(path):
        with suppress(ValueError, IndexError):
            dates.append(_not_after(der))
    return dates


def _not_after(der: bytes) -> int:
    signed = _elements(_elements(der)[0][1])[0][1]
    fields = [content for tag, content in _elements(signed) if tag != _VERSION]  # Serial, algorithm, issuer, validity.
    tag, text = _elements(fields[3])[1]
    if tag == _UTC_TIME:
        text = (b"20" if text < b"50" else b"19") + text
    return calendar.timegm((int(text[:4]), *(int(text[at : at + 2]) for at in range(4, 14, 2))))


def _elements(der: bytes) -> list[tuple[int, bytes]]:
    """Split DER data into the tag and content of each top-level element."""
    found, at = [], 0
    while at < len(der):
        tag, size, at = der[at], der[at + 1], at + 2
        if size > 127:
            size, at = int.from_bytes(der[at : at + size - 128]), at + size - 128
        found.append((tag, der[at : at + size]))
        at += size
    return found
