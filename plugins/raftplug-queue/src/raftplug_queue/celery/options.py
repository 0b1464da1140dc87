"""Reads broker URLs and transport options, including those of Celery's Redis broker."""

from __future__ import annotations

import logging
import re
from collections.abc import Mapping
from difflib import get_close_matches
from functools import cache
from typing import Any, Final, NamedTuple
from urllib.parse import quote, urlencode

from raftplug import reading, urls
from raftplug.errors import InvalidArgument
from raftplug_queue import calls
from raftplug_queue.machine.requests import MAX_TTL_S, SECOND

_logger = logging.getLogger("raftplug.queue")
_OWN: Final = ("url", "group", "prefix", "key_file", "ttl", "timeout", "attempts", "confirm", "fail_fast")
_HONOURED: Final = {
    *("global_keyprefix", "queue_order_strategy", "socket_timeout", "master_name", "sentinel_kwargs"),
    *("max_retries", "interval_start", "interval_step", "interval_max", "connect_retries_timeout"),  # By kombu.
    *("errback", "callback", "on_revive", "retry_errors", "confirm_publish"),
}
_TLS: Final = ("ssl_ca_certs", "ssl_certfile", "ssl_keyfile", "ssl_cert_reqs", "ssl_check_hostname", "ssl_password")
_MISPLACED: Final = re.compile(r"[?&](group|prefix|key_file|ttl|attempts|confirm|fail_fast)=")
_SECRET: Final = re.compile(r"://[^:/@]*:([^/]+)@|password=([^&]+)")


class Place(NamedTuple):
    """Connections with equal places share one client.  `is_patient`: whether the user has chosen the timeout."""

    urls: tuple[Any, ...]
    group: str
    prefix: str
    key_file: str | None
    ttl_us: int
    timeout: float
    is_patient: bool
    fails_fast: bool


class Options(NamedTuple):
    """`names` precedes the names of all queues and exchanges."""

    place: Place
    attempts: int
    confirms_later: bool
    names: str
    order: str

    def uri(self, include_password: bool = False) -> str:
        """The first server.  Without the password it has no options either, since they may hold one."""
        first = str(self.place.urls[0])
        where = first.partition("://")[2].partition("?")[0].rpartition("@")[2]
        return f"raftplug+{first}" if include_password else f"raftplug+{urls.scheme_of(first)}://{where}"

    def secrets(self) -> list[str]:
        """The passwords, as they are written in the URLs."""
        return [one or other for url in self.place.urls for one, other in _SECRET.findall(str(url))]


def options_of(connection: Any) -> Options:
    """The options of a kombu connection."""
    return parse(connection.alt or [connection.hostname], connection.transport_options, connection.ssl)


def parse(servers: list[Any], given: Mapping[str, Any], tls: Any = None) -> Options:
    """Validate the options.  Those without a meaning here are named in one warning."""
    ignored = sorted(given.keys() - _HONOURED - set(_OWN))
    for name in ignored:
        for near in get_close_matches(name, _OWN, 1, 0.8):
            raise InvalidArgument(f"unknown transport option {name!r}; did you mean {near!r}?")
    if ignored:
        warn_once("transport options", ", ".join(ignored))
    timeout = given.get("timeout", given.get("socket_timeout"))
    if not isinstance(fails_fast := given.get("fail_fast", True), bool):
        raise InvalidArgument(f"broker transport option fail_fast must be True or False, not {fails_fast!r}")
    place = Place(
        _urls(given.get("url") or servers, given, tls),
        given.get("group", "queue"),
        given.get("prefix", "raftplug"),
        given.get("key_file"),
        calls.microseconds(given.get("ttl", 10), "broker transport option ttl", 1, MAX_TTL_S),
        calls.microseconds(10 if timeout is None else timeout, "broker transport option timeout", 0, MAX_TTL_S) / SECOND
        or 10,
        "timeout" in given,
        fails_fast,
    )
    return Options(
        place,
        reading.integer(str(given.get("attempts") or 0)),
        _choice(given, "confirm", "now", "later") == "later",
        str(given.get("global_keyprefix") or ""),
        _choice(given, "queue_order_strategy", "round_robin", "priority", "sorted"),
    )


@cache
def warn_once(what: str, names: str) -> None:
    """Name settings that have no effect."""
    _logger.warning("raftplug ignores these %s: %s", what, names)


def _choice(given: Mapping[str, Any], name: str, *choices: str) -> str:
    if (value := given.get(name, choices[0])) not in choices:
        raise InvalidArgument(f"broker transport option {name} must be one of {', '.join(choices)}, not {value!r}")
    return str(value)


def _urls(servers: Any, given: Mapping[str, Any], tls: Any) -> tuple[Any, ...]:
    if not isinstance(servers, str | list | tuple):  # A client of redis-py.
        return (servers,)
    listed = [servers] if isinstance(servers, str) else servers
    found = list(dict.fromkeys(each.removeprefix("raftplug+") if isinstance(each, str) else each for each in listed))
    if any(each is None or (isinstance(each, str) and urls.scheme_of(each) in ("", "raftplug")) for each in found):
        raise InvalidArgument("set broker_url to raftplug+ and the nodes' URL, such as raftplug+redis://host:6379")
    if misplaced := next(filter(None, (_MISPLACED.search(each) for each in found if isinstance(each, str))), None):
        raise InvalidArgument(f"{misplaced[1]} belongs in broker_transport_options, not in the URL")
    if urls.scheme_of(found[0]) == "sentinel":
        found = [_sentinel(found, given)]
    if not tls:
        return tuple(found)
    if not all(urls.scheme_of(each).startswith(("redis", "valkey")) for each in found):
        raise InvalidArgument("broker_use_ssl applies only to a Redis: put the options of TLS into the URL")
    chosen = {name: value for name, value in (tls.items() if isinstance(tls, dict) else ()) if value is not None}
    for name in chosen.keys() - set(_TLS):
        raise InvalidArgument(f"unknown option {name!r} in broker_use_ssl; {reading.suggestion(name, _TLS)}")
    if isinstance(level := chosen.get("ssl_cert_reqs"), int):
        chosen["ssl_cert_reqs"] = ("none", "optional", "required")[level]
    return tuple(_with_options(each, {"ssl": "true", **chosen}) for each in found)


def _sentinel(servers: list[str], given: Mapping[str, Any]) -> str:
    """kombu's `sentinel://a;sentinel://b` with `master_name`, as one URL."""
    if not given.get("master_name"):
        raise InvalidArgument("a sentinel:// URL needs the broker transport option master_name")
    places = [each.partition("://")[2].partition("/") for each in servers]
    user, at, _ = places[0][0].rpartition("@")
    hosts = ",".join(place.rpartition("@")[2] for place, _, _ in places)
    own = {f"sentinel_{name}": (given.get("sentinel_kwargs") or {}).get(name) for name in ("username", "password")}
    url = f"redis+sentinel://{user}{at}{hosts}/{quote(given['master_name'], '')}/{places[0][2] or 0}"
    return _with_options(url, {name: value for name, value in own.items() if value})


def _with_options(url: str, options: dict[str, Any]) -> str:
    return f"{url}{'&' if '?' in url else '?'}{urlencode(options, quote_via=quote)}" if options else url
