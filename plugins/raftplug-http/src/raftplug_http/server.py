"""The server of `raftplug node --serve http://…`, and its settings, which are parameters of the URL."""

from __future__ import annotations

import asyncio
import logging
import resource
import socket
import ssl
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import dataclass
from functools import partial
from ipaddress import ip_address
from itertools import takewhile
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import urlsplit

import uvicorn

from raftplug import reading, urls
from raftplug.errors import InvalidArgument, RaftplugError
from raftplug_http.access import Access
from raftplug_http.heads import Heads
from raftplug_http.protocol import Protocol
from raftplug_http.routes import Right

if TYPE_CHECKING:
    from raftplug import Node

_logger = logging.getLogger("raftplug.http")
_LEAST_TOKEN: Final = 16
_TOKEN_FILE_BYTES: Final = 1 << 20
_KINDS: Final = {"read": Right.READ, "write": Right.WRITE, "admin": Right.ADMIN}
_READERS: Final[dict[type, Callable[[str], Any]]] = {str: str, int: reading.integer, bool: reading.boolean}
_PORT: Final = 8080
_IDLE_S: Final = 3600  # etcd closes no idle connection, and its clients send on one that they have not used for long.
_KEEPALIVE_S: Final = 60  # After so long the kernel asks whether the client is still there.


@dataclass(frozen=True, kw_only=True)
class Settings:
    """The parameters of a service's URL, such as `https://0.0.0.0:8443?certificate=n1.pem&key=n1.key&tokens=tokens`.

    Attributes:
        group: the group; by default the node's first one.
        advertise: the URL at which other machines reach this service.
        tokens: a file with a token in each line; after it `read`, `write` or `admin`, the default.
        certificate, key: files of the server, PEM.  The key may be in the file of the certificate.
        clients: a file with the certificates of those that sign clients' certificates; only such clients are served.
        requests: the most at the same time.
        streams: likewise, of watches.
        insecure: `yes` to be reachable from other machines without tokens or without TLS.
    """

    group: str = ""
    advertise: str = ""
    tokens: str = ""
    certificate: str = ""
    key: str = ""
    clients: str = ""
    requests: int = 1_000
    streams: int = 10_000
    insecure: bool = False


def settings_of(url: str) -> tuple[str, int, Settings]:
    """Host, port and settings.

    Raises:
        InvalidArgument: a parameter is unknown or wrong, or other machines could use the service without a token or
            read what it sends.
    """
    defaults = vars(Settings())
    parts = urls.parse(url, options=defaults, what="HTTP service URL")
    if parts.username or parts.password:
        raise InvalidArgument("a user name or password in an HTTP service URL has no effect: use tokens=FILE")
    if parts.path.strip("/"):
        raise InvalidArgument("a path in an HTTP service URL has no effect: options begin with ?, as in ?tokens=FILE")
    given: dict[str, Any] = {}
    for name, value in parts.pairs:
        if name in given or not value:
            raise InvalidArgument(f"HTTP option {name} {'is given twice' if value else 'is empty'}")
        try:
            given[name] = _READERS[type(defaults[name])](value)
        except InvalidArgument as error:
            raise InvalidArgument(f"HTTP option {name}: {error}") from None
    settings = Settings(**given)
    if parts.scheme == "https" and not settings.certificate:
        raise InvalidArgument("https:// needs certificate=FILE")
    for name in ("certificate", "key", "clients"):
        if name in given and parts.scheme != "https":
            raise InvalidArgument(f"HTTP option {name} has no effect with http://: use https://")
    if not settings.requests:
        raise InvalidArgument("HTTP option requests must be at least 1")
    if settings.advertise and (
        urls.scheme_of(settings.advertise) not in ("http", "https") or "=" in settings.advertise
    ):
        raise InvalidArgument("HTTP option advertise must be an http:// or https:// URL; separate options with &")
    host = parts.host or "127.0.0.1"
    if not is_loopback(host) and not settings.insecure:
        missing = [] if settings.tokens or settings.clients else ["tokens=FILE"]
        missing += [] if settings.certificate else ["https:// with certificate=FILE"]
        if missing:
            raise InvalidArgument(
                f"{host} can be reached from other machines: give {' and '.join(missing)}, use 127.0.0.1, or set "
                "insecure=yes"
            )
    return host, _PORT if parts.port is None else parts.port, settings


def is_loopback(host: str) -> bool:
    """Whether only this machine reaches a host."""
    try:
        return host == "localhost" or ip_address(host).is_loopback
    except ValueError:
        return False


def read_tokens(file: str) -> dict[str, Right]:
    """The tokens in a file, each with its right.

    Raises:
        InvalidArgument: the file is unreadable, has no token, or has an invalid line.  No error quotes a token.
    """
    tokens: dict[str, Right] = {}
    for number, line in enumerate(reading.read_text(file, "token file", max_bytes=_TOKEN_FILE_BYTES).split("\n"), 1):
        words = list(takewhile(lambda word: not word.startswith("#"), line.lstrip("\ufeff").split()))
        if not words:
            continue
        where = f"token file {file}, line {number}"
        token, right = words[0], _KINDS.get(" ".join(words[1:]).lower() or "admin")
        if len(token) < _LEAST_TOKEN or not token.isprintable():
            raise InvalidArgument(f"{where}: a token must have at least {_LEAST_TOKEN} characters, all printable")
        if right is None:
            raise InvalidArgument(f"{where}: expected read, write, admin or nothing after the token")
        if tokens.setdefault(token, right) != right:
            raise InvalidArgument(f"{where}: the token is already listed with another right")
    if not tokens:
        raise InvalidArgument(f"token file {file} has no token")
    return tokens


def check(url: str) -> None:
    """Raise InvalidArgument if the URL, or a file that it names, is invalid.  A node calls it before it starts."""
    _, _, settings = settings_of(url)
    if settings.tokens:
        read_tokens(settings.tokens)
    if settings.certificate:
        _tls(settings)


def _is_worth_a_line(record: logging.LogRecord) -> bool:
    """uvicorn logs each request that was cancelled because the node stops."""
    return not (record.exc_info and isinstance(record.exc_info[1], asyncio.CancelledError))


async def serve(node: Node, group: str, url: str) -> None:
    """Serve HTTP until the node stops."""
    from raftplug_http import application

    host, port, settings = settings_of(url)
    tokens = read_tokens(settings.tokens) if settings.tokens else {}
    routes = application(node, group, tokens)
    access = Access(
        routes,
        tokens,
        is_local=is_loopback(host),
        most_requests=settings.requests,
        most_streams=settings.streams,
        not_kv=await _not_kv(node, group),
    )
    config = uvicorn.Config(
        access,
        log_config=None,
        access_log=False,
        lifespan="off",
        http=partial(Protocol, Heads(routes, access)),  # type: ignore[arg-type]  # uvicorn only calls it.
        ws="none",
        proxy_headers=False,
        server_header=False,
        timeout_graceful_shutdown=0,
        timeout_keep_alive=_IDLE_S,
        limit_concurrency=_connections(settings),
    )
    config.load()
    logging.getLogger("uvicorn.error").addFilter(_is_worth_a_line)
    if settings.certificate:
        config.ssl = _tls(settings)
    with closing(_listen(host, port)) as listening:
        _logger.info("serves %s://%s", urlsplit(url).scheme, urlsplit(url).netloc)
        await uvicorn.Server(config).serve(sockets=[listening])


serve.check = check  # type: ignore[attr-defined]


async def _not_kv(node: Node, group: str) -> str:
    """The error for routes of the store if the group runs another state machine; otherwise, or if unknown, empty."""

    def is_kv(machine: Any) -> bool:  # By its behavior, since a machine may wrap kv.
        with suppress(Exception):
            return "compacted" in machine.query({"op": "status"})
        return False

    with suppress(RaftplugError):
        if not await node.read_async(is_kv, group=group, consistency="stale", timeout=2):
            name = (await asyncio.to_thread(node.status, group)).get("machine")
            return f"this route needs the state machine kv, but group {group} runs {name or 'another one'}"
    return ""


def _connections(settings: Settings) -> int:
    """The most connections: the node needs files, too."""
    files, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    most = 2 * (settings.requests + settings.streams)
    return most if files == resource.RLIM_INFINITY else min(most, files // 2)


def _tls(settings: Settings) -> ssl.SSLContext:
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    files = f"certificate {settings.certificate} with key {settings.key or settings.certificate}"
    try:
        context.load_cert_chain(settings.certificate, settings.key or None, password="")  # Never prompts.
        if settings.clients:
            files = f"client CA file {settings.clients}"
            context.load_verify_locations(settings.clients)
            context.verify_mode = ssl.CERT_REQUIRED
    except (OSError, ValueError) as error:
        reason = getattr(error, "strerror", None) or error
        raise InvalidArgument(f"cannot load the {files} (expected unencrypted PEM): {reason}") from None
    return context


def _listen(host: str, port: int) -> socket.socket:
    """A listening socket; its connections notice clients that are gone, and send each answer at once."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    listening = socket.create_server((host, port), family=family, backlog=2048)
    # asyncio does it only for sockets that were made for TCP by name.  Without it, the body of an answer waits until
    # the client has confirmed the header, which may take 40 ms.
    listening.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    listening.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    if hasattr(socket, "TCP_KEEPIDLE"):
        listening.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, _KEEPALIVE_S)
    return listening
