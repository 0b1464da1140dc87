"""Keeps the failure of one TLS socket from the other ones of its thread."""

from __future__ import annotations

import ssl
from contextlib import suppress

__all__ = ["clear_errors"]


def clear_errors() -> None:
    """Empty OpenSSL's error queue of this thread.  Call it after a TLS socket has failed.

    With OpenSSL 3.4 or later, Python leaves a system error in the queue, and raises it again whenever any TLS socket
    would block (python/cpython#148594).  `ssl` has no function that empties the queue, but every handshake does.
    """
    with suppress(ssl.SSLError):
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.wrap_bio(ssl.MemoryBIO(), ssl.MemoryBIO(), server_side=True).do_handshake()
