"""Reads broker URLs and transport options, including those of Celery's Redis broker."""

from __future__ import annotations

import logging
import re
from collections.abc import Mapping
from difflib import get_close_matches
from functools import cache
from inspect import signature
from typing import Any, Final, NamedTuple
from urllib.parse import unquote

from raftplug import Client, reading, urls
from raftplug.errors import InvalidArgument
from raftplug_queue import calls
from raftplug_queue.celery.servers import translate
from raftplug_queue.machine.requests import MAX_TTL_S, SECOND

_logger = logging.getLogger("raftplug.queue")
# Use `Client`'s own default object: only with that object does it refuse a conflicting RAFTPLUG_PREFIX.
_DEFAULT_PREFIX: Final = signature(Client).parameters["prefix"].default
_OWN: Final = ("url", "group", "prefix", "key_file", "ttl", "timeout", "attempts", "confirm")
_HONOURED: Final = {
    *("global_keyprefix", "queue_order_strategy", "socket_timeout", "master_name", "sentinel_kwargs"),
    *("max_retries", "interval_start", "interval_step", "interval_max", "connect_retries_timeout"),  # Handled by kombu.
    *("errback", "callback", "on_revive", "retry_errors", "confirm_publish"),
}
_SECRET: Final = re.compile(r"://[^:/@]*:([^/]+)@|password=([^&]+)")


class Place(NamedTuple):
    """The settings that select a client.  Connections with an equal `Place` share one client.

    `is_patient` is True if the user has set the `timeout` transport option.
    """

    urls: tuple[Any, ...]
    group: str
    prefix: str
    key_file: str | None
    ttl_us: int
    timeout: float
    is_patient: bool

    def __repr__(self) -> str:
        return f"<Place {self.group} at {', '.join(without_secrets(str(url)) for url in self.urls)}>"


class Options(NamedTuple):
    """The validated settings of a connection.

    `names` is the prefix of all queue and exchange names.  `as_written` holds the servers as the user gave them, before
    `translate`.
    """

    place: Place
    attempts: int
    confirms_later: bool
    names: str
    order: str
    as_written: tuple[Any, ...] = ()

    def __repr__(self) -> str:
        return f"<Options of {self.place!r}>"

    def uri(self, include_password: bool = False) -> str:
        """Return the first server's URL.

        Without `include_password`, omit the login and also the query string, which may contain a password.
        """
        first = str(self.place.urls[0])
        return f"raftplug+{first if include_password else without_secrets(first)}"

    def secrets(self) -> list[str]:
        """Return the passwords from the URLs and from the separate settings, both as written and percent-decoded."""
        texts = map(str, (*self.as_written, *self.place.urls))
        encoded = [one or other for text in texts for one, other in _SECRET.findall(text)]
        return list(dict.fromkeys([*encoded, *map(unquote, encoded)]))


def options_of(connection: Any, overrides: Mapping[str, Any] | None = None) -> Options:
    """Return the options of a kombu connection.  `overrides` replaces some of its transport options."""
    provider = getattr(connection, "credential_provider", None)  # Older releases of kombu lack it.
    login = {"username": connection.userid, "password": connection.password, "credential_provider": provider}
    login |= {"port": connection.port, "db": connection.virtual_host}
    given = {**connection.transport_options, **(overrides or {})}
    return parse(connection.alt or [connection.hostname], given, connection.ssl, login)


def parse(
    servers: list[Any], given: Mapping[str, Any], tls: Any = None, login: Mapping[str, Any] | None = None
) -> Options:
    """Validate a connection's settings, and return them as `Options`.  Ignored options are listed in one warning.

    Args:
        servers: the broker URLs.  The transport option `url` overrides them.
        given: the transport options.
        tls: the value of `broker_use_ssl` or `redis_backend_use_ssl`.
        login: `username`, `password`, `credential_provider`, `host`, `port` and `db`, as set outside the URL.
    """
    if "fail_fast" in given:  # Other unknown options only cause a warning.
        raise InvalidArgument(
            "unknown transport option 'fail_fast': remove it, and set 'timeout' to the longest outage to wait for"
        )
    ignored = sorted(given.keys() - _HONOURED - set(_OWN))
    for name in ignored:
        for near in get_close_matches(name, _OWN, 1, 0.8):
            raise InvalidArgument(f"unknown transport option {name!r}; did you mean {near!r}?")
    if ignored:
        warn_once("transport options", ", ".join(ignored))
    timeout = given.get("timeout", given.get("socket_timeout"))
    named = given.get("url") or servers
    place = Place(
        translate(named, given, tls, login or {}),
        given.get("group", "queue"),
        given.get("prefix", _DEFAULT_PREFIX),
        given.get("key_file"),
        calls.microseconds(given.get("ttl", 10), "broker transport option ttl", 1, MAX_TTL_S),
        calls.microseconds(10 if timeout is None else timeout, "broker transport option timeout", 0, MAX_TTL_S) / SECOND
        or 10,
        "timeout" in given,
    )
    return Options(
        place,
        reading.integer(str(given.get("attempts") or 0)),
        _choice(given, "confirm", "now", "later") == "later",
        str(given.get("global_keyprefix") or ""),
        _choice(given, "queue_order_strategy", "round_robin", "priority", "sorted"),
        tuple(named) if isinstance(named, list | tuple) else (named,),
    )


@cache
def warn_once(what: str, names: str) -> None:
    """Warn that these settings have no effect.  The same warning is logged only once."""
    _logger.warning("raftplug ignores these %s: %s", what, names)


def _choice(given: Mapping[str, Any], name: str, *choices: str) -> str:
    if (value := given.get(name, choices[0])) not in choices:
        raise InvalidArgument(f"broker transport option {name} must be one of {', '.join(choices)}, not {value!r}")
    return str(value)


def without_secrets(url: str) -> str:
    """Return a URL without its login and its query string, either of which may contain a password."""
    rest = url.partition("://")[2]
    place, _, query = rest.partition("?")
    # An @ after the first ? suggests a password with an unescaped ?, as in redis://:pass?word@host.  The text before
    # the ? is then part of the password rather than the host, so omit it.
    return f"{urls.scheme_of(url)}://{'' if '@' in query else place.rpartition('@')[2]}"
