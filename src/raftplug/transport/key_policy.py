"""Which transports need a cluster key.

Without a key, frames are not signed, so whoever can write to the transport can act as any node or client.  That is
tolerated, with a warning, on a Redis that only this machine can reach, and refused on any other Redis.  Other
transports get only the warning, because they may authenticate their peers by themselves.
"""

from __future__ import annotations

from collections.abc import Sequence

from raftplug import urls
from raftplug._util.imports import import_thread_pool
from raftplug.errors import InvalidArgument
from raftplug.wire.cluster_key import HINT, VARIABLE, Key


def require_key(url: str, keys: Sequence[Key]) -> bool:
    """Refuse a Redis that other machines can reach, unless there is a key.

    Args:
        url: of the transport.  Only Redis is checked: another transport may authenticate its peers by itself.
        keys: of this process.

    Returns: whether the process runs without a key, on a Redis of this machine.

    Raises:
        InvalidArgument: a key is required, or the URL is invalid.
    """
    if isinstance(url, urls.Several):
        are_keyless = [require_key(each, keys) for each in url.urls]  # A list, so that every server is checked.
        return all(are_keyless)
    if keys or urls.scheme_of(url) not in urls.REDIS_SCHEMES:
        return False
    import_thread_pool()
    from raftplug.transport.redis.routes import route  # Other transports do not need redis-py, 100 ms to import.

    if not route(url).is_local:
        raise InvalidArgument(
            "a Redis that is not on this machine's loopback or a unix socket needs a cluster key, the same for every "
            f"node and client, in {VARIABLE} or key=; {HINT}"
        )
    return True


def unsigned(url: str, keys: Sequence[Key]) -> str | None:
    """Return the warning for the operator of a process without a key; None if none is needed.

    Args:
        url: of the transport.
        keys: of this process.

    Raises:
        InvalidArgument: as `require_key`.
    """
    if isinstance(url, urls.Several):
        warnings = [unsigned(each, keys) or "" for each in url.urls]
        return max(warnings) or None  # One is enough; `max` chooses the same for any order of the URLs.
    scheme = urls.scheme_of(url)
    if keys or scheme == "memory":
        return None
    has_access = "can write to this Redis" if require_key(url, keys) else f"can use this transport ({scheme}://)"
    return (
        f"no cluster key: frames are not signed, and any process that {has_access} is trusted; {HINT}; "
        f"give it as {VARIABLE}"
    )
