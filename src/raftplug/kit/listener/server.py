"""`Listener`: the validated URL of a service, and the socket that it describes."""

from __future__ import annotations

import asyncio
import logging
import socket
import ssl
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from functools import lru_cache
from ipaddress import ip_address
from typing import Any, Final

from raftplug import reading, urls
from raftplug.errors import InvalidArgument
from raftplug.kit.listener.connections import BACKLOG, Connection, Listening
from raftplug.kit.listener.credentials import ReloadableContext, Tokens, load_context, read_tokens, reporting_handshakes
from raftplug.problems import Problem
from raftplug.runtime.reporters import Certificate, reporting
from raftplug.transport.certificates import certificates_in, expiries

Talk = Callable[[asyncio.StreamReader, asyncio.StreamWriter, Connection], Awaitable[object]]
_ACCESS: Final = ("tokens", "certificate", "clients")
_TLS_FILES: Final = ("certificate", "key", "clients")
_DEFAULTS: Final = {**dict.fromkeys(("group", "advertise", "tokens", *_TLS_FILES), ""), "insecure": False}
_READERS: Final[dict[type, Callable[[str], Any]]] = {str: str, int: reading.integer, bool: reading.boolean}
_CONNECTIONS: Final = 10_000
_FLUSH_S: Final = 30.0
_CLIENT_FAULTS: Final = (ConnectionError, TimeoutError, ssl.SSLError, EOFError, asyncio.LimitOverrunError)
_serving: set[Listener] = set()


class Listener:
    """Validates the URL of a service and loads the files that it names.  Only `listen` and `serve` open a socket.

    While it is listening, the node reports expiring certificates, a failed reload and refused connections as problems.

    Args:
        url: the service's URL, with the options group, advertise, tokens, certificate, key, clients and insecure.
        port: the default port; None if the URL must have one.
        options: the service's own options with their defaults, each a str, int or bool.
        tls_scheme: the scheme that selects TLS, such as "https".  If empty, the option `certificate=` enables TLS.
        tokens: False if the protocol cannot carry a token; `tokens=` is then refused.
        alpn: the protocol to negotiate in the TLS handshake, such as "h2".

    Attributes:
        host (str): the host name or IP address to listen on.
        port: the port to listen on.
        is_local (bool): whether `host` is a loopback address.
        options (dict[str, Any]): the value of every option.
        tokens (Tokens): the current tokens.
        tls (ssl.SSLContext | None): a context for asyncio that always uses the current certificates; None without TLS.
        generation: incremented by each `reload`; use it to invalidate cached access decisions.

    Raises:
        InvalidArgument: an option or file is invalid, or other hosts could connect without authentication or TLS.
    """

    def __init__(
        self,
        url: str,
        *,
        port: int | None = None,
        options: Mapping[str, str | int | bool] | None = None,
        tls_scheme: str = "",
        tokens: bool = True,
        alpn: str = "",
    ) -> None:
        self._alpn = alpn
        defaults = {**_DEFAULTS, **(options or {})}
        parts = urls.parse(url, options=defaults, what="service URL")
        self.options = _options(parts, defaults)
        self.host = parts.host or "127.0.0.1"
        port = port if parts.port is None else parts.port
        if port is None:
            raise InvalidArgument(f"the service URL needs a port, as in {parts.scheme}://127.0.0.1:7000")
        self.port: int = port
        self.is_local = self.host == "localhost"
        with suppress(ValueError):
            self.is_local = ip_address(self.host).is_loopback
        self._check_security(parts.scheme, tls_scheme, tokens)
        self.tokens = Tokens()
        self.tls = ReloadableContext(ssl.PROTOCOL_TLS_SERVER) if self.options["certificate"] else None
        self.generation = 0
        self._connections: Mapping[tuple[Any, Any], Connection] = {}
        self._listening: Listening | None = None
        self._expiries: tuple[Certificate, ...] = ()
        self._authorities: frozenset[bytes] = frozenset()
        self._removals = 0  # How many reloads have removed a certificate from `clients=`.
        self._reload_error = ""
        self.reload()

    def _check_security(self, scheme: str, tls_scheme: str, has_tokens: bool) -> None:
        given = {name for name, value in self.options.items() if value}
        if "tokens" in given and not has_tokens:
            raise InvalidArgument(f"option tokens has no effect with {scheme}://: use clients=FILE")
        if scheme == tls_scheme and "certificate" not in given:
            raise InvalidArgument(f"{scheme}:// needs certificate=FILE")
        for name in sorted(given.intersection(_TLS_FILES)):
            if tls_scheme not in ("", scheme):
                raise InvalidArgument(f"option {name} has no effect with {scheme}://: use {tls_scheme}://")
            if "certificate" not in given:
                raise InvalidArgument(f"option {name} has no effect without certificate=FILE")
        missing = [] if given & {"tokens", "clients"} else ["tokens=FILE" if has_tokens else "clients=FILE"]
        if "certificate" not in given:
            missing.append(f"{tls_scheme}:// with certificate=FILE" if tls_scheme else "certificate=FILE")
        if missing and not self.is_local and "insecure" not in given:
            raise InvalidArgument(
                f"{self.host} can be reached from other machines: give {' and '.join(missing)}, use 127.0.0.1, or set "
                "insecure=yes"
            )

    def reload(self) -> None:
        """Read the token and certificate files again.  Thread-safe.

        If a certificate was removed from `clients=`, all clients are disconnected, and must present theirs again.  If
        this raises InvalidArgument, all previous tokens and certificates stay in use.
        """
        is_removal = False
        rights = read_tokens(self.options["tokens"]) if self.options["tokens"] else {}
        if self.tls is not None:
            context = load_context(*(self.options[name] for name in _TLS_FILES))
            if self._alpn:
                context.set_alpn_protocols([self._alpn])
            context.sslobject_class = reporting_handshakes(self.refused)
            self.tls.current = context
            self._expiries = expiries(self.options["certificate"], self.options["clients"])
            authorities = frozenset(certificates_in(self.options["clients"]))
            is_removal = not self._authorities <= authorities
            self._authorities = authorities
        self.tokens.replace(rights)
        self._removals += is_removal
        self.generation += 1
        self._reload_error = ""
        if (listening := self._listening) is not None:
            with suppress(RuntimeError):  # The listener's event loop is closed.
                if is_removal:  # Before Python 3.13, `ssl` does not tell which CA has vouched for a client.
                    listening.loop.call_soon_threadsafe(listening.drop_all)
                elif rights:
                    listening.loop.call_soon_threadsafe(listening.drop_revoked, self.tokens)

    def _problems(self) -> list[Problem]:
        problems = [Problem("reload_failed", f"reload failed: {error}")] if (error := self._reload_error) else []
        return problems + (self._listening.refusals.problems() if self._listening is not None else [])

    def turned_away(self, reason: str) -> None:
        """Report that a client was refused or disconnected because of a limit.

        The reason appears in `status`, and in the log at most once a minute.
        """
        if self._listening is not None:
            self._listening.refusals.add(reason)

    def refused(self, reason: str) -> None:
        """Log an error made by a client, such as a wrong token, at most once a minute."""
        if self._listening is not None:
            self._listening.mistakes.add(reason)

    @contextmanager
    def reloadable(self) -> Iterator[None]:
        """Include this listener in `reload_all` and in the node's status during a block.

        `listen` and `serve` do this automatically.
        """
        _serving.add(self)
        try:
            with reporting(self):
                yield
        finally:
            _serving.discard(self)

    @contextmanager
    def listen(self, connections: int = _CONNECTIONS) -> Iterator[socket.socket]:
        """Open the socket for an asyncio server in the running loop, and add `connections` to the node's budget."""
        with self.reloadable(), closing(Listening(self.host, self.port, connections)) as listening:
            self.port, self._connections = listening.getsockname()[1], listening.connections
            self._listening = listening
            try:
                yield listening
            finally:
                if listening.fileno() >= 0:  # A cancelled server may leave the socket registered with the loop.
                    asyncio.get_running_loop().remove_reader(listening)

    def connection(self, local: Any, peer: Any) -> Connection | None:
        """Look up a connection by its addresses, such as `server` and `client` of an ASGI scope; None if closed."""
        return self._connections.get((local[:2], peer[:2])) if local and peer else None

    async def serve(self, talk: Talk, *, connections: int = _CONNECTIONS, limit: int = 64 << 10) -> None:
        """Run `talk(reader, writer, connection)` for each client, until cancelled.

        The connection is closed when `talk` ends.  Its exceptions are logged, except for a disconnect, a timeout, and
        `readuntil` exceeding `limit` bytes.
        """

        async def run(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            try:
                with suppress(*_CLIENT_FAULTS):
                    connection = self.connection(writer.get_extra_info("sockname"), writer.get_extra_info("peername"))
                    if connection is not None:
                        await talk(reader, writer, connection)
                    writer.close()
                    await asyncio.wait_for(writer.wait_closed(), _FLUSH_S)
                    return
            except BaseException:
                writer.transport.abort()
                raise
            writer.transport.abort()

        with self.listen(connections) as listening:
            server = await asyncio.start_server(run, sock=listening, ssl=self.tls, limit=limit, backlog=BACKLOG)
            with closing(server):
                await asyncio.Event().wait()


def reload_all() -> list[InvalidArgument]:
    """Reload every running listener in this process, and return the errors.

    A listener that fails to reload keeps its previous tokens and certificates.
    """
    errors = []
    for listener in _serving.copy():
        try:
            listener.reload()
        except InvalidArgument as error:
            listener._reload_error = str(error)
            errors.append(error)
    return errors


@lru_cache(64)  # A URL is validated several times; warn only once.
def _warn(problem: str) -> None:
    logging.getLogger("raftplug").warning("%s", problem)


def _options(parts: urls.URL, defaults: Mapping[str, Any]) -> dict[str, Any]:
    if parts.username or parts.password:
        raise InvalidArgument("a user name or password in a service URL has no effect: use tokens=FILE")
    if parts.path.strip("/"):
        raise InvalidArgument(
            "a path in a service URL has no effect: options begin with ?, as in ?group=NAME&tokens=FILE"
        )
    given: dict[str, Any] = {}
    for name, value in parts.pairs:
        if name in given or not value:
            problem = f"service option {name} {'is given twice' if value else 'is empty'}"
            if name in _ACCESS:  # The service might be more open than intended.
                raise InvalidArgument(problem)
            if name in given and name in ("group", "insecure"):
                raise InvalidArgument(f"service option {name} is given twice: give it only once")
            _warn(f"{problem}; {'the last value' if value else 'its default'} is used")
            given.pop(name, None)
            if not value:
                continue
        try:
            given[name] = _READERS[type(defaults[name])](value)
        except InvalidArgument as error:
            raise InvalidArgument(f"service option {name}: {error}") from None
    if "=" in given.get("advertise", ""):
        raise InvalidArgument("service option advertise must be a URL without options; separate options with &")
    return {**defaults, **given}
