"""Translates Celery's settings for a Redis server, TLS and login into the `url` argument of a raftplug client.

The result is a URL if all settings can be written as strings, and otherwise a redis-py connection pool.
"""

from __future__ import annotations

import inspect
import os
import re
import ssl
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final
from urllib.parse import parse_qsl, quote, unquote_to_bytes, urlencode

import redis
from kombu.utils.imports import symbol_by_name

from raftplug import reading, urls
from raftplug.errors import InvalidArgument

_TLS: Final = [name for name in inspect.signature(redis.SSLConnection).parameters if name.startswith("ssl_")]
_MISPLACED: Final = re.compile(r"[?&](group|prefix|key_file|ttl|attempts|confirm)=")
_SOCKET: Final = re.compile(r"^(redis\+)?socket://")
_LOGIN: Final = re.compile(r"^([^:]+://)([^/?#]*)@")
_ONE_SERVER: Final = re.compile(
    r"((?:rediss?|valkeys?|unix|sentinel)://(?:[^/?#]*@)?)(\[[^]]*\]|[^:/?@]*)(:\d+)?(/[^?]*)?(\?.*)?"
)
_ONLY_FOR_KOMBU: Final = ("heartbeat", "connect_timeout", "login_method", "insist")
_PROVIDER: Final = "credential_provider"


@dataclass(frozen=True, repr=False)
class WithObjects:
    """A Redis server with settings that a URL cannot express.

    Unlike connection pools, instances with the same settings compare equal, so their connections share a client.

    Attributes:
        url: the server's URL, with all settings that a URL can express.
        objects: the remaining settings, as keyword arguments for redis-py's connections.
        for_sentinels: the arguments in which the sentinels differ from the primary.
    """

    url: str
    objects: dict[str, Any] = field(hash=False)
    for_sentinels: dict[str, Any] = field(hash=False)

    def __str__(self) -> str:
        return self.url

    def pool(self) -> Any:
        """Return a redis-py connection pool with all the settings.  This does not connect yet."""
        url = urls.parse(self.url, what="Redis URL", several_hosts=True)
        scheme, _, kind = url.scheme.replace("valkey", "redis").partition("+")
        if kind == "cluster":
            raise InvalidArgument(f"for {', '.join(self.objects)}, give a RedisCluster as the transport option url")
        options = _tls_options(dict(reversed(url.pairs)))  # If an option is repeated, the first value wins.
        has_tls = reading.boolean(options.pop("ssl", "false")) or scheme == "rediss"
        sentinel_login = {name: options.pop(f"sentinel_{name}", None) for name in ("username", "password")}
        service, _, database = url.path[1:].partition("/")
        single = urls.build(
            "rediss" if has_tls else scheme,
            *(("", None, database) if kind else (url.host, url.port, url.path)),
            username=url.username,
            password=url.password,
            options={"protocol": 3, **options},
        )
        arguments = redis.connection.parse_url(single) | self.objects  # type: ignore[no-untyped-call]
        if _PROVIDER in arguments:
            arguments |= {_PROVIDER: _provider(arguments[_PROVIDER]), "username": None, "password": None}
        if has_tls:  # redis-py verifies the host name by default only from 6.0 on.
            arguments.setdefault("ssl_check_hostname", arguments.get("ssl_cert_reqs") != "none")
        if not kind:
            return redis.ConnectionPool(**arguments)
        arguments.pop("connection_class", None)
        tls = {name: value for name, value in arguments.items() if name in _TLS}
        sentinels = redis.Sentinel(
            [(host, port or 26379) for host, port in url.hosts],
            sentinel_kwargs={"ssl": has_tls, **tls, **sentinel_login, **self.for_sentinels},
        )
        return redis.SentinelConnectionPool(service, sentinels, ssl=has_tls, **arguments)  # type: ignore[no-untyped-call]


def translate(servers: Any, given: Mapping[str, Any], tls: Any, login: Mapping[str, Any]) -> tuple[Any, ...]:
    """Return the servers with Celery's TLS and login settings merged in.

    Each server becomes a URL, or a `WithObjects` (a URL plus the settings that a URL cannot express).  If `servers` is
    a redis-py client, it is passed through unchanged.

    Args:
        servers: one server, or a list of servers.
        given: the transport options.
        tls: the value of `broker_use_ssl` or `redis_backend_use_ssl`.
        login: `username`, `password`, `credential_provider`, `host`, `port` and `db`, as set outside the URL.
    """
    if not isinstance(servers, str | list | tuple):
        return (servers,)
    listed = [servers] if isinstance(servers, str) else servers
    listed = [each for each in listed if each != ""] or [None]  # A trailing semicolon leaves an empty item.
    found = list(dict.fromkeys(_normalized(each) if isinstance(each, str) else each for each in listed))
    if any(each is None or (isinstance(each, str) and urls.scheme_of(each) in ("", "raftplug")) for each in found):
        raise InvalidArgument("set broker_url to raftplug+ and the nodes' URL, such as raftplug+redis://host:6379")
    if misplaced := next(filter(None, (_MISPLACED.search(each) for each in found if isinstance(each, str))), None):
        raise InvalidArgument(f"{misplaced[1]} belongs in broker_transport_options, not in the URL")
    found = [_located(each, login) if _is_redis(each) else each for each in found]
    for_sentinels = {}
    if urls.scheme_of(found[0]) == "sentinel":
        found = [_sentinel(found, given)]
        own = _tls_options(given.get("sentinel_kwargs") or {})
        _refuse_unset_level(given.get("sentinel_kwargs"), "")
        for_sentinels = {name: value for name, value in own.items() if name in ("ssl", _PROVIDER, *_TLS)}
    if tls and not all(urls.scheme_of(each).startswith(("redis", "valkey")) for each in found):
        raise InvalidArgument("broker_use_ssl applies only to a Redis: put the options of TLS into the URL")
    chosen = _tls_options(tls) if isinstance(tls, Mapping) else {}
    for name in chosen.keys() - set(_TLS):
        raise InvalidArgument(f"unknown option {name!r} in broker_use_ssl; {reading.suggestion(name, _TLS)}")
    for url in filter(_is_redis, found):
        _refuse_unset_level(tls, url)
    added = {"ssl": "true", **chosen} if tls else {}
    return tuple(_completed(each, added, login, for_sentinels) if _is_redis(each) else each for each in found)


def _refuse_unset_level(tls: Any, url: str) -> None:
    """Raise InvalidArgument if `ssl_cert_reqs` is None.

    redis-py treats None as "verify nothing", but the value usually comes from an unset environment variable.
    """
    options = {**(tls if isinstance(tls, Mapping) else {}), **dict(parse_qsl(url.partition("?")[2]))}
    if options.get("ssl_cert_reqs", "") in (None, "None"):
        raise InvalidArgument(
            'ssl_cert_reqs is None, so the certificate of the Redis would not be verified: set it to "required", or '
            'to "none" if you mean that'
        )


def _is_redis(server: Any) -> bool:
    return urls.scheme_of(server).startswith(("redis", "valkey", "unix", "sentinel"))


def _normalized(url: str) -> str:
    """Convert a kombu broker URL into one that a raftplug client accepts.

    Socket schemes become `unix://`.  In a Redis URL, `virtual_host` becomes `db`, kombu's other options are removed,
    and a raw @ or : in the password is percent-encoded.
    """
    url = _SOCKET.sub("unix://", url.removeprefix("raftplug+"))
    if not _is_redis(url):
        return url
    url = _LOGIN.sub(_encoded_login, url)
    return _without_options(re.sub(r"(?<=[?&])virtual_host=/?", "db=", url), _ONLY_FOR_KOMBU)


def _encoded_login(found: re.Match[str]) -> str:
    parts = [quote(unquote_to_bytes(part), "!$&'()*+,=") for part in found[2].split(":", 1)]
    return f"{found[1]}{':'.join(parts)}@"


def _located(url: str, login: Mapping[str, Any]) -> str:
    """Add the host, port and database from Celery's separate settings to a Redis URL that lacks them."""
    if not (match := _ONE_SERVER.fullmatch(url)):
        return url
    start, host, port, path, query = match.groups("")
    database = str(login.get("db") or "").strip("/")
    if "db" in dict(parse_qsl(query[1:])) or (path.strip("/") and not start.startswith("unix")):
        database = ""
    if database and not database.isdecimal():
        raise InvalidArgument(f"broker_vhost or redis_db must be the number of the nodes' database, not {database!r}")
    if start.startswith("unix"):
        return _with_options(url, {"db": database} if database else {})
    port = port or (f":{login['port']}" if login.get("port") else "")
    path = f"/{database}" if database else path
    return f"{start}{host or login.get('host') or ''}{port}{path}{query}"


def _completed(url: str, tls: dict[str, Any], login: Mapping[str, Any], for_sentinels: dict[str, Any]) -> Any:
    """Add Celery's separate TLS and login settings to a URL.  As in Celery, values in the URL take precedence.

    If some settings cannot be written in a URL, or the sentinels have separate ones (`for_sentinels`), return a
    `WithObjects`, which carries them alongside the URL.
    """
    in_url = dict(parse_qsl(url.partition("?")[2]))
    added = dict(tls)
    if urls.scheme_of(url) in ("redis", "redis+sentinel") and not in_url.keys().isdisjoint(_TLS):
        added["ssl"] = "true"  # In kombu, any TLS option enables TLS.
    has_password = "password" in in_url or re.match(r"[^:]+://[^:/]*:[^/]+@", url)
    has_user = re.match(r"[^:]+://[^:/@]+(:[^/]*)?@", url)
    if login.get("username") and not has_user:
        added["username"] = login["username"]
    if login.get("password") and not has_password:
        added["password"] = login["password"]
    added = {name: value for name, value in added.items() if name not in in_url}
    texts = {name: value for name, value in added.items() if isinstance(value, str | int | os.PathLike)}
    objects = {name: value for name, value in added.items() if name not in texts}
    if provider := in_url.get(_PROVIDER) or login.get(_PROVIDER):
        objects[_PROVIDER] = provider
    url = _with_options(url, texts)
    return WithObjects(url, objects, for_sentinels) if objects or for_sentinels else url


def _tls_options(given: Mapping[str, Any]) -> dict[str, Any]:
    """Return the TLS options that have an effect, with `ssl` module constants converted to their URL form."""
    # Drop False values: redis-py would read the string "False" as true in all flags but `ssl_check_hostname`.
    options = {
        name: value
        for name, value in given.items()
        if value is not None and (value is not False or name in ("ssl", "ssl_check_hostname"))
    }
    if "ssl_cert_reqs" in given:
        level = given["ssl_cert_reqs"]
        names = {None: "none", ssl.CERT_NONE: "none", ssl.CERT_OPTIONAL: "optional", ssl.CERT_REQUIRED: "required"}
        options["ssl_cert_reqs"] = names.get(level) or str(level).lower().removeprefix("cert_")
    if isinstance(options.get("ssl_min_version"), ssl.TLSVersion):
        options["ssl_min_version"] = options["ssl_min_version"].value
    return options


def _provider(given: Any) -> redis.CredentialProvider:
    """Return a credential provider, given either an instance or, as Celery allows, the name of its class."""
    try:
        provider = symbol_by_name(given)() if isinstance(given, str) else given
    except (ImportError, AttributeError, ValueError) as error:
        raise InvalidArgument(f"cannot load the credential_provider: {error}") from error
    if not isinstance(provider, redis.CredentialProvider):
        raise InvalidArgument("credential_provider must be a redis.CredentialProvider, or the name of such a class")
    return provider


def _sentinel(servers: list[str], given: Mapping[str, Any]) -> str:
    """Combine kombu's `sentinel://a;sentinel://b` list and the `master_name` option into one raftplug URL."""
    if not given.get("master_name"):
        raise InvalidArgument("a sentinel:// URL needs the broker transport option master_name")
    _, question_mark, query = servers[0].partition("?")
    places = [each.partition("://")[2].partition("?")[0].partition("/") for each in servers]
    user, at, _ = places[0][0].rpartition("@")
    hosts = ",".join(place.rpartition("@")[2] for place, _, _ in places)
    own = {f"sentinel_{name}": (given.get("sentinel_kwargs") or {}).get(name) for name in ("username", "password")}
    url = f"redis+sentinel://{user}{at}{hosts}/{quote(given['master_name'], '')}/{places[0][2] or 0}"
    return _with_options(url + question_mark + query, {name: value for name, value in own.items() if value})


def _with_options(url: str, options: dict[str, Any]) -> str:
    return f"{url}{'&' if '?' in url else '?'}{urlencode(options, quote_via=quote)}" if options else url


def _without_options(url: str, names: tuple[str, ...]) -> str:
    start, _, query = url.partition("?")
    kept = "&".join(pair for pair in query.split("&") if pair.partition("=")[0] not in names)
    return f"{start}?{kept}" if kept else start
