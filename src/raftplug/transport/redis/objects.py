"""Lets a program pass its own redis-py client or pool in place of a URL.

Only the object's settings are used.  The transport opens separate connections with those settings, because it never
releases its connections and makes their sockets non-blocking.  The rest of raftplug passes a URL around, so the
settings travel inside a `ParsedURL`: a string that shows the address and carries the settings as an attribute.
"""

from __future__ import annotations

import inspect
import threading
from typing import Any, Final

import redis
from redis.sentinel import SentinelConnectionPool, SentinelManagedConnection

from raftplug import urls
from raftplug.errors import InvalidArgument
from raftplug.inspection.foreign import type_name
from raftplug.transport.redis import timeouts
from raftplug.transport.redis.fake import is_fake
from raftplug.transport.redis.url import DEFAULT_PORT, ParsedURL, RedisURL, own_arguments

_FAKE_SERVER_LOCK: Final = threading.Lock()
# Name prefixes of the arguments that tie a connection to its pool.
_POOL_ARGUMENTS: Final = ("connection_pool", "cache", "maint", "orig_", "oss_", "himport", "event_dispatcher")


def url_of(given: Any) -> str:
    """Return a `ParsedURL` that carries the settings of a redis-py client or pool.  Its text has no credentials.

    Raises:
        InvalidArgument: `given` is not a synchronous redis-py client or pool.
    """
    parsed = _parse(given)
    if path := parsed.arguments.get("path"):
        url = ParsedURL(urls.build("unix", path=str(path)))
    else:
        url = ParsedURL(urls.build(parsed.scheme, *parsed.hosts[0], parsed.service))
    url.parsed = parsed
    return url


def _parse(given: Any) -> RedisURL:
    if isinstance(given, redis.RedisCluster):
        return _parse_cluster(given)
    pool = getattr(given, "connection_pool", given)
    if isinstance(pool, SentinelConnectionPool):
        return _parse_sentinel_pool(pool)
    if isinstance(pool, redis.ConnectionPool):
        connection, arguments = _settings(pool)
        return RedisURL(scheme="redis", hosts=[_endpoint(arguments)], connection=connection, arguments=arguments)
    raise InvalidArgument(
        "invalid transport URL: expected a URL such as redis://localhost:6379, or a synchronous redis.Redis, "
        f"RedisCluster or ConnectionPool, not {type(given).__module__}.{type_name(given)}"
    )


def _parse_cluster(cluster: Any) -> RedisURL:
    connection, arguments = _settings(cluster.get_redis_connection(cluster.get_default_node()).connection_pool)
    arguments["redis_connect_func"] = cluster.user_on_connect_func  # Use the application's hook, not RedisCluster's.
    hosts = [(node.host, int(node.port)) for node in cluster.get_nodes()]
    return RedisURL(scheme="redis+cluster", hosts=hosts, connection=connection, arguments=arguments)


def _parse_sentinel_pool(pool: Any) -> RedisURL:
    sentinels = [_settings(each.connection_pool) for each in pool.sentinel_manager.sentinels]
    if not sentinels:
        raise InvalidArgument("the Sentinel client has no sentinels: give it the address of at least one")
    connection, arguments = _settings(pool)
    sentinel_connection, sentinel_arguments = sentinels[0]  # They differ only in their addresses.
    return RedisURL(
        scheme="redis+sentinel",
        hosts=[_endpoint(each) for _, each in sentinels],
        connection=connection,
        arguments=arguments,
        service=pool.service_name,
        sentinel_connection=sentinel_connection,
        sentinel_arguments=sentinel_arguments,
    )


def _settings(pool: Any) -> tuple[Any, dict[str, Any]]:
    """Return the connection class and arguments for a connection with the pool's settings, but outside the pool."""
    connection = pool.connection_class
    if issubclass(connection, SentinelManagedConnection):  # That class asks its pool for the address.
        connection = redis.SSLConnection if issubclass(connection, redis.SSLConnection) else redis.Connection
    arguments = {name: value for name, value in pool.connection_kwargs.items() if not name.startswith(_POOL_ARGUMENTS)}
    defaults = inspect.signature(redis.Redis.__init__).parameters
    for name in timeouts.NAMES:
        if name in defaults and arguments.get(name) == defaults[name].default:
            arguments.pop(name, None)  # Drop redis-py's default timeout, which would slow down a failover.
    arguments = own_arguments(arguments)
    if is_fake(connection):
        # fakeredis creates its server along with the first connection object.  Create that object now, under a
        # lock, since two concurrent first connections would each get a separate server.
        with _FAKE_SERVER_LOCK:
            connection(**arguments)
    return connection, arguments


def _endpoint(arguments: dict[str, Any]) -> tuple[str, int]:
    return arguments.get("host", "localhost"), int(arguments.get("port", DEFAULT_PORT))
