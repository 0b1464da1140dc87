"""Converts the arguments that select a transport (`url=`, `redis=` and `cluster=`) into one URL.

The rest of raftplug passes that URL around as a string.  If plain text cannot express the argument, the URL is a `str`
subclass with an extra attribute: `urls.Several` for a list of servers, and `ParsedURL` for a redis-py client or pool.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Final, TypeAlias, Union

from raftplug import urls
from raftplug.errors import InvalidArgument
from raftplug.inspection.foreign import type_name
from raftplug.transport.cluster import Cluster

if TYPE_CHECKING:
    from redis import ConnectionPool, Redis, RedisCluster

Server: TypeAlias = Union[str, "Redis", "ConnectionPool", "RedisCluster"]
Servers: TypeAlias = Server | Sequence[Server]
"""The values accepted by `url=` and `redis=`: one server, or a list of independent servers."""

_MAX_SERVERS: Final = 8


def transport_url(url: Servers | None, redis: Servers | None, cluster: Cluster | None) -> str | None:
    """Return the URL of the transport to open, or None if the caller passed an open transport.

    Args:
        url: the `url` argument of a node or client.
        redis: the `redis` argument, an alias for `url`.
        cluster: an open transport.

    Raises:
        InvalidArgument: the caller did not pass exactly one of the three, or `cluster` is not a `Cluster`.
    """
    if url is not None and redis is not None:
        raise InvalidArgument("url= and redis= are two names of one argument: give one of them")
    url = redis if url is None else url
    if (url is None) == (cluster is None):
        raise InvalidArgument("give either url=, such as redis://localhost:6379, or cluster=, an open transport")
    if cluster is not None and not issubclass(type(cluster), Cluster):
        raise InvalidArgument(f"cluster must be a raftplug.Cluster: {type_name(cluster)} is not a subclass of it")
    if url is None:
        return None
    return _url_of_several(url) if isinstance(url, list | tuple) else _url_of(url)


def addresses_in(url: str) -> str:
    """Return a URL for display: without the user, the password and the options, any of which may be a secret."""
    if isinstance(url, urls.Several):
        return ", ".join(map(addresses_in, url.urls))
    scheme = urls.scheme_of(url)
    try:
        parts = urls.parse(url, several_hosts=True)
    except InvalidArgument:  # A plugin's URL may have any form.
        return f"{scheme}://…"
    hosts = ",".join(urls.build("", host, port).removeprefix("://") for host, port in parts.hosts)
    path = parts.path if scheme in urls.REDIS_SCHEMES else ""  # A plugin URL's path may contain a token.
    return f"{scheme}://{hosts}{path}"


def _url_of_several(servers: Sequence[Server]) -> str:
    """Return one URL for a list of independent servers, each of which carries every message."""
    found = [each.strip() for server in servers for each in urls.each_of(_url_of(server))]
    if not 1 <= len(found) <= _MAX_SERVERS:
        raise InvalidArgument(f"give from 1 to {_MAX_SERVERS} servers, not {len(found)}")
    # Two different servers can have the same text if their URLs are `str` subclasses, so compare those by identity.
    distinct = {each if type(each) is str else id(each) for each in found}
    if len(distinct) < len(found):
        raise InvalidArgument("the same URL is given twice: several URLs must name independent servers")
    if len(found) == 1:
        return found[0]
    # The string value lists only the schemes, so it contains no passwords.
    several = urls.Several(", ".join(f"{urls.scheme_of(each)}://" for each in found))
    several.urls = tuple(found)
    return several


def _url_of(url: object) -> str:
    if isinstance(url, str):
        return url
    # Imported lazily: redis-py takes 100 ms to import, and other transports do not need it.
    from raftplug.transport.redis.objects import url_of

    return url_of(url)
