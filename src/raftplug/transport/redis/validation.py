"""What can be known of a Redis transport's arguments without a connection."""

from __future__ import annotations

import os
import re
import ssl
from typing import Final

from raftplug.errors import InvalidArgument
from raftplug.transport.redis.url import parse

_PREFIX: Final = re.compile(r"[A-Za-z0-9._:-]{1,64}")


def check_prefix(prefix: str) -> None:
    """Raise InvalidArgument unless the prefix can begin a key."""
    if not _PREFIX.fullmatch(prefix):
        raise InvalidArgument(f"invalid prefix {prefix!r}: use 1 to 64 letters, digits, and . _ : -")


def check_url(url: str) -> None:
    """Raise InvalidArgument if the URL is invalid, or a TLS file that it names cannot be loaded."""
    given, context = parse(url).arguments, ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    trusted, own, key = (given.get(f"ssl_{name}") for name in ("ca_certs", "certfile", "keyfile"))
    if (directory := given.get("ssl_ca_path")) and not os.path.isdir(directory):
        raise InvalidArgument(f"ssl_ca_path {directory} is not a directory")
    files = f"ssl_ca_certs {trusted}"
    try:
        if trusted:
            context.load_verify_locations(trusted)
        files = f"ssl_certfile {own} with ssl_keyfile {key or own}"
        if own or key:
            context.load_cert_chain(own or "", key, given.get("ssl_password") or "")  # Never prompts.
    except (OSError, ValueError) as error:
        raise InvalidArgument(f"cannot load {files}: {getattr(error, 'strerror', None) or error}") from None
