"""Recognizes the URLs of servers that this process has made for itself, such as for one test.

No deployment runs on such a server, so the prefix and the key file in the environment do not apply to its URL.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from raftplug import urls
from raftplug.errors import InvalidArgument

_addresses: set[tuple[tuple[str, int | None], ...]] = set()


@contextmanager
def scratch_server(url: str) -> Iterator[None]:
    """Make `is_scratch` true for the host and port of `url`, for the duration of the `with` block."""
    address = urls.parse(url).hosts
    _addresses.add(address)
    try:
        yield
    finally:
        _addresses.discard(address)


def is_scratch(url: str) -> bool:
    """Return whether `url` is a memory:// URL, or names a server within a `scratch_server` block."""
    try:
        return urls.scheme_of(url) == "memory" or urls.parse(url).hosts in _addresses
    except InvalidArgument:  # The transport judges its own URL.
        return False
