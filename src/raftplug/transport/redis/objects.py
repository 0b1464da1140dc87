"""Reads the connection settings of a program's own redis-py client or pool.

The transport opens connections of its own with them: it would hold the pool's for ever, and changes their sockets.
"""

from __future__ import annotations

import threading
from typing import Any, Final

import redis
from redis.sentinel import SentinelConnectionPool, SentinelManagedConnection

from raftplug import urls
from raftplug._util.foreign import type_name
from raftplug.errors import InvalidArgument
from raftplug.transport.redis.fake import is_fake
from raftplug.transport.redis.url import ParsedURL, RedisURL, own_arguments

_FIRST_FAKE: Final = threading.Lock()
# Beginnings of the arguments that tie a connection to its pool.
_OF_THE_POOL: Final = ("connection_pool", "cache", "maint", "orig_", "oss_", "himport", "event_dispatcher")


def url_of(given: Any) -> str:
    """Return a URL without credentials that carries the settings of `given`.

    Raises:
        InvalidArgument: `given` is not a synchronous client or pool of redis-py.
    """
    pool = getattr(given, "connection_pool", given)
    if isinstance(given, redis.RedisCluster):
        cluster: Any = given
        kind, arguments = _settings(cluster.get_redis_connection(cluster.get_default_node()).connection_pool)
        arguments["redis_connect_func"] = cluster.user_on_connect_func
        hosts = [(node.host, int(node.port)) for node in cluster.get_nodes()]
        parsed = RedisURL("redis+cluster", hosts, "", kind, arguments, kind, {})
    elif isinstance(pool, SentinelConnectionPool):
        sentinels = [_settings(each.connection_pool) for each in pool.sentinel_manager.sentinels]
        if not sentinels:
            raise InvalidArgument("the Sentinel client has no sentinels")
        hosts = [_place(arguments) for _, arguments in sentinels]
        parsed = RedisURL("redis+sentinel", hosts, pool.service_name, *_settings(pool), *sentinels[0])
    elif isinstance(pool, redis.ConnectionPool):
        kind, arguments = _settings(pool)
        parsed = RedisURL("redis", [_place(arguments)], "", kind, arguments, kind, {})
    else:
        raise InvalidArgument(
            "invalid transport URL: expected a URL such as redis://localhost:6379, or a synchronous redis.Redis, "
            f"RedisCluster or ConnectionPool, not {type(given).__module__}.{type_name(given)}"
        )
    if path := parsed.arguments.get("path"):
        url = ParsedURL(urls.build("unix", path=str(path)))
    else:
        url = ParsedURL(urls.build(parsed.scheme, *parsed.hosts[0], parsed.service))
    url.parsed = parsed
    return url


def _settings(pool: Any) -> tuple[Any, dict[str, Any]]:
    kind = pool.connection_class
    if issubclass(kind, SentinelManagedConnection):
        kind = redis.SSLConnection if issubclass(kind, redis.SSLConnection) else redis.Connection
    arguments = {name: value for name, value in pool.connection_kwargs.items() if not name.startswith(_OF_THE_POOL)}
    arguments = own_arguments(arguments)
    if is_fake(kind):
        with _FIRST_FAKE:  # It creates its server with the first connection object; two at once would get one each.
            kind(**arguments)
    return kind, arguments


def _place(arguments: dict[str, Any]) -> tuple[str, int]:
    return arguments.get("host", "localhost"), int(arguments.get("port", 6379))
