"""Checks the server URLs that a user passes to the benchmark, and formats them without their secrets."""

from __future__ import annotations

import re
import secrets
from contextlib import closing

from raftplug import urls
from raftplug.base.settings import Settings
from raftplug.errors import InvalidArgument, RaftplugError, Unavailable
from raftplug.plugins import default
from raftplug.transport.cluster import with_defaults
from raftplug.transport.key_policy import require_key
from raftplug.wire.cluster_key import cluster_keys


def name_of(url: str) -> str:
    """Return `url` without its user, its password and its options, which may be secrets too."""
    try:
        urls.parse(url, several_hosts=True)
    except InvalidArgument:  # Any part of a malformed URL may belong to a password.
        scheme = urls.scheme_of(url)
        return f"{scheme}://…" if scheme else "…"
    address = url.strip().partition("?")[0]
    return re.sub(r"://[^/]*@", "://", address, count=1)


def temporary_key(url: str) -> str | None:
    """Return a new cluster key if the transport requires one, and the environment has none."""
    keys = cluster_keys()
    try:
        require_key(url, keys)
    except InvalidArgument:  # If the URL itself is invalid, that is reported when it is opened.
        return secrets.token_hex(32)
    return None


def examine(url: str) -> str | None:
    """Open the transport as a starting node does, and return the server's name and version if it reports them.

    Raises:
        Unavailable: no node could start with this URL.
    """
    prefix = f"bench-{secrets.token_hex(8)}"
    try:
        is_signed = bool(cluster_keys(temporary_key(url)))
        opened = default().open_cluster(
            url, own_id="n1", cluster=bytes(16), prefix=prefix, settings=Settings(), signed=is_signed
        )
        with closing(with_defaults(opened)) as transport:
            found = transport.examine_server() or {}
    except RaftplugError as error:
        raise Unavailable(f"cannot use --url {name_of(url)}: {error}") from None
    return fakeredis_at(url) or found.get("server")


def fakeredis_at(url: str) -> str | None:
    """Return fakeredis's name and version if the server is fakeredis, else None.

    This uses HELLO, because fakeredis claims to be Redis in INFO.
    """
    if urls.scheme_of(url) not in urls.REDIS_SCHEMES:
        return None
    import redis

    from raftplug.transport.redis.url import parse

    parsed = parse(url)
    if parsed.scheme not in ("redis", "unix"):
        return None
    connection = parsed.connection(**{**parsed.arguments, "protocol": 3, "decode_responses": False})
    try:
        connection.send_command("HELLO", 3)
        reply = connection.read_response()
    except redis.RedisError:  # A proxy may lack HELLO.
        return None
    finally:
        connection.disconnect()
    match reply:
        case {b"server": b"fakeredis", b"version": bytes(version)}:
            return f"fakeredis {version.decode(errors='replace')}"
    return None
