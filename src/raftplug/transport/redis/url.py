"""Checks a Redis URL, and turns it into the arguments of a redis-py connection."""

from __future__ import annotations

import contextlib
import inspect
import logging
from collections.abc import Callable
from functools import cache, lru_cache
from typing import Any, Final, NamedTuple
from urllib.parse import parse_qsl

from redis.connection import Connection, SSLConnection, UnixDomainSocketConnection, parse_url

from raftplug import reading, urls
from raftplug._util.foreign import is_interrupt, short
from raftplug.errors import InvalidArgument
from raftplug.transport.redis.errors import CONNECT_S

_FORMS: Final = (
    "expected redis://HOST:6379, rediss://USER:PASSWORD@HOST:6379, unix:///run/redis.sock, "
    "redis+sentinel://HOST:26379/SERVICE or redis+cluster://HOST:6379"
)
# An application may share its URL with raftplug, which has its own timeouts and retries, and no pool.
_OVERRIDDEN: Final = {"socket_timeout": CONNECT_S, "socket_connect_timeout": CONNECT_S, "retry_on_timeout": False}
_IGNORED: Final = ("max_connections", "timeout", "retry", "retry_on_error", "health_check_interval", *_OVERRIDDEN)
_OF_SENTINELS: Final = ("sentinel_username", "sentinel_password")


class RedisURL(NamedTuple):
    """A valid Redis URL.

    Args:
        scheme: the canonical one, without the s of TLS.
        hosts: the server, the sentinels, or the seed nodes of a Redis Cluster.
        service: the name under which sentinels know the primary.
        connection: redis-py's connection class.
        arguments: of that class.
        sentinel_connection, sentinel_arguments: the same for a sentinel.
        source: the URL, if it was read from files.
    """

    scheme: str
    hosts: list[tuple[str, int]]
    service: str
    connection: Callable[..., Any]
    arguments: dict[str, Any]
    sentinel_connection: Callable[..., Any]
    sentinel_arguments: dict[str, Any]
    source: urls.FromFiles | None = None


class ParsedURL(str):
    """A URL that carries its meaning along, since text cannot express a credential provider or a connection class."""

    parsed: RedisURL

    def strip(self, chars: str | None = None, /) -> str:
        """Return the URL itself: a copy would be mere text."""
        return self


def own_arguments(arguments: dict[str, Any]) -> dict[str, Any]:
    """Return the arguments of a connection with raftplug's timeouts, and without retries or CLIENT SETINFO."""
    unnamed = ("driver_info",) if "driver_info" in _parameters(Connection) else ("lib_name", "lib_version")
    kept = {name: value for name, value in arguments.items() if name not in _IGNORED}
    return {**kept, **_OVERRIDDEN, **dict.fromkeys(unnamed)}


def parse(text: str) -> RedisURL:
    """Parse a Redis URL.  The options are redis-py's, plus ssl, sentinel_username and sentinel_password.

    Raises:
        InvalidArgument: the URL is invalid; the message quotes no credentials and no option values.
    """
    if isinstance(text, ParsedURL):
        return text.parsed
    scheme = urls.REDIS_SCHEMES.get(urls.scheme_of(text))
    if scheme is None:
        raise _invalid(_FORMS)
    needs_tls, scheme = scheme.startswith("rediss"), scheme.replace("rediss", "redis")
    is_unix, has_sentinels = scheme == "unix", scheme == "redis+sentinel"
    known = _parameters(UnixDomainSocketConnection) if is_unix else {*_parameters(SSLConnection), "ssl"}
    names = sorted({*known, *_IGNORED, *(_OF_SENTINELS if has_sentinels else ())})
    unset = _unknown_and_unset(text, names)
    url = urls.parse(text, options=[*names, *unset], what="Redis URL", several_hosts="+" in scheme, strict=True)
    for name in unset:
        _warn(f"the unknown option {short(name)} has no value, and is ignored")
    # As in redis-py, an empty option is unset, and the first of two wins.
    options = {name: value for name, value in reversed(url.pairs) if value and name not in _IGNORED}
    of_sentinels = {name.removeprefix("sentinel_"): options.pop(name, None) for name in _OF_SENTINELS}
    connection: Any = UnixDomainSocketConnection if is_unix else _tcp(needs_tls, options.pop("ssl", None))
    arguments = {name: _argument(connection, name, value) for name, value in options.items()}

    service, database = "", "" if is_unix else url.path.strip("/")
    if has_sentinels:
        service, _, database = database.partition("/")
        if not service:
            raise _invalid(f"the Sentinel service name is missing; {_FORMS}")
    if database and not (database.isdecimal() and len(database) < 10):
        if database.isdecimal() or "=" in database:  # Too long, or options that lack their question mark.
            raise _invalid("the database must be a number")
        _warn("the database is not a number, and is ignored; write /0")  # As in redis-py.
        database = ""
    if database and scheme != "redis+cluster":
        arguments.setdefault("db", int(database))
    elif database and int(database) != arguments.get("db", 0):
        # Selecting it would fail on Redis, and on Valkey 9 it would part this process from those of earlier releases.
        _warn(
            f"the database number in the path of a Cluster's URL is ignored, so database {arguments.get('db', 0)} is "
            f"used; remove it, or on Valkey 9 or later give every node and client ?db={int(database)} instead"
        )
    if "+" in scheme and not all(host for host, _ in url.hosts):
        raise _invalid(f"a host is missing; {_FORMS}")

    parts: dict[str, Any] = {"username": url.username, "password": url.password}
    parts |= {"path": url.path} if is_unix else {"host": url.host, "port": url.port}
    arguments |= {name: value for name, value in parts.items() if value not in ("", None)}
    # A URL means the same with every release of redis-py, whose defaults for these two have changed.
    arguments = own_arguments({"protocol": 3, **arguments})
    if connection is SSLConnection:
        arguments.setdefault("ssl_check_hostname", arguments.get("ssl_cert_reqs") != "none")
    try:
        f"{url.username}{url.password}".encode()
        connection(**arguments)
    except UnicodeError:
        raise _invalid("the user name or password is not UTF-8; write % as %25") from None
    except Exception as error:
        if is_interrupt(error):
            raise
        raise _invalid(f"conflicting options: {', '.join(options)}") from None
    usual = 26379 if has_sentinels else 6379
    hosts = [(host, usual if port is None else port) for host, port in url.hosts]
    return RedisURL(
        scheme,
        hosts,
        service,
        connection,
        arguments,
        connection,
        {**arguments, "db": 0, "client_name": None, **of_sentinels},
        text if isinstance(text, urls.FromFiles) else None,
    )


def _unknown_and_unset(text: str, known: list[str]) -> list[str]:
    """The unknown options without a value, which redis-py ignores; none if they may be the rest of a password."""
    pairs = parse_qsl(text.strip().partition("?")[2], keep_blank_values=True)
    if any("password" in name for name, _ in pairs):
        return []
    given = {name for name, value in pairs if value}
    return [name for name, _ in pairs if name.isidentifier() and name not in given and name not in known]


@lru_cache(64)  # A URL is parsed several times.
def _warn(problem: str) -> None:
    logging.getLogger("raftplug").warning("Redis URL: %s", problem)


def _tcp(needs_tls: bool, ssl: str | None) -> type:
    try:
        has_tls = needs_tls if ssl is None else reading.boolean(ssl)
    except InvalidArgument:
        raise _invalid("option 'ssl' must be true or false") from None
    if needs_tls and not has_tls:
        raise _invalid("option 'ssl' is false, but the scheme requires TLS")
    return SSLConnection if has_tls else Connection


def _argument(connection: Any, name: str, text: str) -> Any:
    """The value of one option, converted and checked by redis-py."""
    if name not in _parameters(connection):
        raise _invalid(f"option {name!r} requires TLS: use rediss:// or ssl=true")
    try:
        value = parse_url(urls.build("redis", options={name: text}))[name]  # type: ignore[no-untyped-call]
        if isinstance(value, bool):
            with contextlib.suppress(InvalidArgument):
                value = reading.boolean(text)  # redis-py reads "off" as true.
        if name == "ssl_min_version":
            value = int(value)  # Older releases of redis-py leave it as text.
        connection(**own_arguments({name: value}))
    except Exception as error:  # redis-py raises many kinds, whose messages may quote the value.
        if is_interrupt(error):
            raise
        hint = ": the database must be a number" if name == "db" else ""
        raise _invalid(f"invalid value of option {name!r}{hint}") from None
    return value


@cache
def _parameters(connection: type) -> frozenset[str]:
    """The keyword arguments of a connection class, with those that it passes on to its base class."""
    names = inspect.signature(connection).parameters.keys()
    return frozenset(names - {"kwargs"}).union(_parameters(connection.__mro__[1]) if "kwargs" in names else ())


def _invalid(reason: str) -> InvalidArgument:
    return InvalidArgument(f"invalid Redis URL: {reason}")
