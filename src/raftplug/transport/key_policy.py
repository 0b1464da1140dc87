"""Decides which transports need a cluster key.

Without a key, frames are not signed, so anyone who can write to the transport can impersonate any node or client.
Running without a key is allowed, with a warning, on a Redis that only this host can reach, and is refused on any other
Redis.  Other transports only get the warning, because they may authenticate their peers themselves.
"""

from __future__ import annotations

from collections.abc import Sequence

from raftplug import urls
from raftplug.errors import InvalidArgument
from raftplug.runtime.imports import import_thread_pool
from raftplug.wire.cluster_key import HINT, VARIABLE, Key


def require_key(url: str, keys: Sequence[Key]) -> bool:
    """Raise if there is no cluster key and `url` names a Redis that other hosts can reach.

    Args:
        url: the transport URL.  Only Redis URLs are checked, since other transports may authenticate their peers
            themselves.
        keys: this process's cluster keys.

    Returns: True if the process runs without a key on a Redis that is local to this host.

    Raises:
        InvalidArgument: a key is required, or the URL is invalid.
    """
    if isinstance(url, urls.Several):
        # Use a list, not a generator, so that `all` cannot short-circuit before every server is checked.
        are_keyless = [require_key(each, keys) for each in url.urls]
        return all(are_keyless)
    if keys or urls.scheme_of(url) not in urls.REDIS_SCHEMES:
        return False
    import_thread_pool()
    # Imported lazily: redis-py takes 100 ms to import, and other transports do not need it.
    from raftplug.transport.redis.routes import route

    if not route(url).is_local:
        raise InvalidArgument(
            "a Redis that is not on this machine's loopback or a unix socket needs a cluster key, the same for every "
            f"node and client, in {VARIABLE} or key=; {HINT}"
        )
    return True


def unsigned(url: str, keys: Sequence[Key]) -> str | None:
    """Return a warning for the operator if this process has no cluster key, or None if no warning is needed.

    Args:
        url: the transport URL.
        keys: this process's cluster keys.

    Raises:
        InvalidArgument: a key is required, or the URL is invalid (see `require_key`).
    """
    if isinstance(url, urls.Several):
        warnings = [unsigned(each, keys) or "" for each in url.urls]
        return max(warnings) or None  # One warning is enough; `max` picks the same one for any URL order.
    scheme = urls.scheme_of(url)
    if keys or scheme == "memory":
        return None
    has_access = "can write to this Redis" if require_key(url, keys) else f"can use this transport ({scheme}://)"
    return (
        f"no cluster key: frames are not signed, and any process that {has_access} is trusted. "
        f"Set {VARIABLE} to the key itself, not to a file name; {HINT}"
    )
