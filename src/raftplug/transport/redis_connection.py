"""A connection to a Redis: which server a URL names, redis-py's handshake, a non-blocking socket and its parser."""

from __future__ import annotations

import ipaddress
import socket
import ssl
from typing import Any, Final

import hiredis
import redis

from raftplug.transport import redis_url
from raftplug.transport.redis_errors import (
    NO_REDIS,
    OTHER_MACHINE,
    REFUSED,
    Lost,
    as_text,
    connect_text,
    os_text,
)

READ_BYTES: Final = 1 << 16
PARTIAL: Final = object()
"""A parser returns it while the reply is not complete."""
_KEYS_REMEMBERED: Final = 10_000
_WOULD_BLOCK: Final = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)


class Wire:
    """An open connection: a non-blocking socket, the bytes to send, and an incremental parser.

    Args:
        connection: of redis-py, after the handshake.

    Attributes:
        fd: the socket's file descriptor.
        is_plain: whether the socket has no TLS.
        moved: whether bytes arrived, or blocked ones left, since the owner last cleared this: a sign of life.
        out: the bytes to send.
    """

    __slots__ = ("_buffer", "_connection", "_ending", "_reader", "_socket", "fd", "is_plain", "moved", "out")

    def __init__(self, connection: Any) -> None:
        self._connection = connection
        self._socket: socket.socket = connection._sock  # redis-py has no public name for it.
        self._socket.setblocking(False)
        self.is_plain = not isinstance(self._socket, ssl.SSLSocket)
        self._reader = hiredis.Reader(notEnoughData=PARTIAL)
        self._buffer = bytearray(READ_BYTES)
        self._ending = ""
        self.fd = self._socket.fileno()
        self.moved = False
        self.out = bytearray()

    def flush(self) -> None:
        """Send as many bytes as the socket takes without blocking.

        Raises:
            Lost: the connection ended.
        """
        out = self.out
        while out:
            try:
                count = self._socket.send(out)
            except _WOULD_BLOCK:
                return
            except OSError as error:
                raise Lost(os_text(error)) from None
            if count == len(out):
                out.clear()
                return
            del out[:count]
            self.moved = True

    def read(self) -> list[Any]:
        """Return the complete replies that have arrived, also those before the end of the connection.

        Raises:
            Lost: the connection ended, and no reply is left.
        """
        while not self._ending:
            try:
                count = self._socket.recv_into(self._buffer)
            except _WOULD_BLOCK:
                break
            except OSError as error:
                self._ending = os_text(error)
                break
            if not count:
                self._ending = "the server closed the connection"
                break
            self.moved = True
            self._reader.feed(self._buffer, 0, count)  # type: ignore[arg-type]  # Its stub lacks bytearray.
            if count < READ_BYTES and self.is_plain:
                break  # The socket is empty: this saves a system call.
        try:
            replies: list[Any] = list(iter(self._reader.gets, PARTIAL))
        except hiredis.ProtocolError:
            raise Lost(NO_REDIS) from None
        if hiredis.PushNotification in map(type, replies):
            replies = [reply for reply in replies if not isinstance(reply, hiredis.PushNotification)]
        if self._ending and not replies:
            raise Lost(self._ending)
        return replies

    def feed(self, data: bytes) -> None:
        """Take bytes that another reader of the socket has received; `read` returns their replies."""
        self._reader.feed(data)

    def has_part(self) -> bool:
        """Return whether the beginning of a reply is here that is not complete."""
        return bool(self._reader.has_data())

    def close(self) -> None:
        """Close the connection."""
        self._connection.disconnect()

    def forked(self) -> None:
        """In a child: close its copy of the socket, and send nothing to the server."""
        self._socket.close()


def pack(*words: bytes) -> bytes:
    """Return a command as the server reads it."""
    return b"*%d\r\n" % len(words) + b"".join([b"$%d\r\n%b\r\n" % (len(word), word) for word in words])


def pack_beginning(*words: bytes) -> bytes:
    """Return a command without its last word, which `pack_last` packs."""
    return b"*%d\r\n" % (len(words) + 1) + b"".join([b"$%d\r\n%b\r\n" % (len(word), word) for word in words])


def pack_last(word: bytes) -> bytes:
    """Return the last word of a command that `pack_beginning` began."""
    return b"$%d\r\n%b\r\n" % (len(word), word)


class Route:
    """The server that a URL names, and the way to connect to it.  Subclasses are for several servers.

    Attributes:
        clustered: whether the servers form a Redis Cluster.
        only_local: whether to refuse every server that other machines can reach, whatever a sentinel or a Redis Cluster
            says; set where there is no cluster key.
        is_local: whether only processes of this machine can reach the server: by a unix socket or a loopback address.
        has_password: whether the URL has one.
    """

    clustered = False
    only_local = False

    def __init__(self, url: redis_url.RedisURL) -> None:
        self._class = url.connection
        self._options = options = url.arguments
        self.has_password = bool(options.get("password"))
        self._address = str(options.get("path") or _join(options.get("host", "localhost"), options.get("port", 6379)))
        self.is_local = bool(options.get("path")) or _is_loopback(str(options.get("host", "localhost")))

    def address(self, key: bytes) -> str:
        """Return host:port, or a socket's path, of the server that holds `key`."""
        return self._address

    def moved(self, key: bytes, text: str) -> bool:
        """Take in a MOVED or ASK reply.  Returns False if it is an error for this kind of server."""
        return False

    def knows(self, key: bytes) -> bool:
        """Return whether a server has confirmed that `address` is right for `key`."""
        return True

    def settle(self, key: bytes, address: str) -> None:
        """Take in that the server at `address` holds `key`."""

    def failed(self, address: str) -> None:
        """Take in that the server at `address` is not usable."""

    def connect(self, address: str) -> Any:
        """Return a connection of redis-py, authenticated.  Blocks.

        Raises:
            Lost: connecting failed.
        """
        return self._open({})

    def _open(self, place: dict[str, Any]) -> Any:
        connection = self._class(**{**self._options, **place})
        try:
            connection.connect()
        except (redis.RedisError, OSError, hiredis.HiredisError) as error:
            connection.disconnect()
            raise Lost(connect_text(error, self.has_password)) from None
        made = connection._sock
        if made.family != socket.AF_UNIX and made.getsockname() == made.getpeername():
            # No server listens: the kernel chose the wanted port for this end, and connected the socket to itself.
            connection.disconnect()
            raise Lost(REFUSED)
        return connection


class _SentinelRoute(Route):
    """redis+sentinel://HOST:PORT,HOST:PORT/SERVICE/DB: each `connect` asks a sentinel for the primary."""

    def __init__(self, url: redis_url.RedisURL) -> None:
        super().__init__(url)
        self._sentinels, self._service = url.hosts, url.service
        self.is_local = all(_is_loopback(host) for host, _ in self._sentinels)  # `only_local` covers the primary.
        self._sentinel_options = url.sentinel_arguments

    def address(self, key: bytes) -> str:
        return self._service

    def connect(self, address: str) -> Any:
        text = "no sentinel"
        for host, port in list(self._sentinels):
            try:
                sentinel = self._open({"host": host, "port": port, **self._sentinel_options})
            except Lost as error:
                text = f"sentinel {_join(host, port)}: {error}"
                continue
            try:
                sentinel.send_command("SENTINEL", "GET-MASTER-ADDR-BY-NAME", self._service)
                found = sentinel.read_response()
            except redis.RedisError as error:
                text = f"sentinel {_join(host, port)}: {connect_text(error, self.has_password)}"
                continue
            finally:
                sentinel.disconnect()
            if not found:
                text = f"sentinel {_join(host, port)} knows no service {self._service}"
                continue
            if self.only_local and not _is_loopback(as_text(found[0])):
                raise Lost(f"the sentinel {OTHER_MACHINE.format(host=as_text(found[0]))}")
            return self._open({"host": as_text(found[0]), "port": int(found[1])})
        raise Lost(text)


class _ClusterRoute(Route):
    """redis+cluster://HOST:PORT,HOST:PORT: MOVED replies name the server of a key; the map of slots is never read."""

    clustered = True

    def __init__(self, url: redis_url.RedisURL) -> None:
        super().__init__(url)
        self._seeds = url.hosts
        self.is_local = all(_is_loopback(host) for host, _ in self._seeds)  # `only_local` covers the other servers.
        self._places: dict[bytes, str] = {}

    def address(self, key: bytes) -> str:
        return self._places.get(key) or _join(*self._seeds[0])

    def moved(self, key: bytes, text: str) -> bool:
        word, _, place = text.split(" ")[:3]
        if word != "MOVED" or ":" not in place:
            return False
        if place.startswith(":"):  # An old server that does not know its own host: the first seed.
            place = self._seeds[0][0] + place
        self.settle(key, place)
        return True

    def knows(self, key: bytes) -> bool:
        return key in self._places

    def settle(self, key: bytes, address: str) -> None:
        if len(self._places) > _KEYS_REMEMBERED:
            self._places.clear()
        self._places[key] = address

    def failed(self, address: str) -> None:
        self._places = {key: place for key, place in self._places.items() if place != address}
        if address == _join(*self._seeds[0]):
            self._seeds.append(self._seeds.pop(0))

    def connect(self, address: str) -> Any:
        host, _, port = address.rpartition(":")
        if self.only_local and not _is_loopback(host.strip("[]")):
            raise Lost(f"the Redis Cluster {OTHER_MACHINE.format(host=host)}")
        return self._open({"host": host.strip("[]"), "port": int(port)})


def route(url: str) -> Route:
    """Return the route to the server, or servers, that a URL names.

    Raises:
        InvalidArgument: the URL is invalid; the text does not repeat it.
    """
    parsed = redis_url.parse(url)
    kinds = {"redis+sentinel": _SentinelRoute, "redis+cluster": _ClusterRoute}
    return kinds.get(parsed.scheme, Route)(parsed)


def _join(host: Any, port: Any) -> str:
    return f"[{host}]:{port}" if ":" in str(host) else f"{host}:{port}"


def _is_loopback(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host.lower() == "localhost"  # Another name may change its address.
