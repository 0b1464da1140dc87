"""The servers that a user gives to the benchmark: checking them, and naming them without their secrets."""

from __future__ import annotations

import re
import secrets
from contextlib import closing

from raftplug import urls
from raftplug._base.settings import Settings
from raftplug.errors import InvalidArgument, RaftplugError, Unavailable
from raftplug.plugins import default
from raftplug.transport.cluster import with_defaults


def name_of(url: str) -> str:
    """Return `url` without its user, its password and its options, which may be secrets too."""
    try:
        urls.parse(url, several_hosts=True)
    except InvalidArgument:  # Any part of a malformed URL may belong to a password.
        scheme = urls.scheme_of(url)
        return f"{scheme}://…" if scheme else "…"
    address = url.strip().partition("?")[0]
    return re.sub(r"://[^/]*@", "://", address, count=1)


def examine(url: str) -> str | None:
    """Open the transport as a starting node does, and return its server's name and version, if it tells them.

    Raises:
        Unavailable: no node could start with this URL.
    """
    prefix = f"bench-{secrets.token_hex(8)}"
    try:
        opened = default().open_cluster(url, own_id="n1", cluster=bytes(16), prefix=prefix, settings=Settings())
        with closing(with_defaults(opened)) as transport:
            found = transport.examine_server() or {}
    except RaftplugError as error:
        raise Unavailable(f"cannot use --url {name_of(url)}: {error}") from None
    return found.get("server")
