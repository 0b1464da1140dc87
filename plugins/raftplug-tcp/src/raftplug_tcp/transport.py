"""Manages connections: identifies the process behind each one, and sends it discovery records and pings.

Every process connects to every node that it knows of, and a connection carries messages in both directions.  Two nodes
therefore have two connections between them.  Both send on the same connection, so that TCP acknowledgements are
piggybacked on the replies.
"""

from __future__ import annotations

import errno
import logging
import math
import os
import socket
import ssl
from collections.abc import Callable
from contextlib import ExitStack, suppress
from time import monotonic
from typing import Any, Final

from raftplug import Settings
from raftplug.errors import InvalidArgument, TransportError
from raftplug.kit import forks
from raftplug.problems import Problem
from raftplug.system import POLLIN, open_files
from raftplug_tcp.addresses import Address, Options, listen, reason_of, require_loopback
from raftplug_tcp.dialing import Dial, Dialing
from raftplug_tcp.directory import SHOWN_S, Directory
from raftplug_tcp.handshake import Handshake, Identity, Rejected
from raftplug_tcp.sockets import Link, Sockets

_logger = logging.getLogger("raftplug.tcp")
TICK_S: Final = 1.0
"""The interval of the transport's timer.

Silence on a connection is counted in these ticks, not in elapsed time, so that a pause of this process does not close
any connection.
"""
_SILENT_TICKS: Final = 3
# Client connections are pinged this many times less often, and may stay silent this many times longer.
_CLIENT_FACTOR: Final = 3
_SEARCH_S: Final = 2.0  # After this long, the directory counts as complete even if some addresses have not answered.
_HELD_BYTES: Final = 2 << 20
_MAX_FILES: Final = 32_768
_ACCEPTS: Final = 16  # The maximum number of connections accepted in one event loop iteration.
_CLOSE_S: Final = 0.2
_REPORTED_S: Final = 8.0  # How long a problem is reported after an incoming connection was refused.
# Ticks before a one-way connection is reported.  A restarted node connects to its peers before they connect to it.
_ONE_WAY_TICKS: Final = 3
_TLS_LOG_TICKS: Final = 60  # Ticks before the same failure of an incoming TLS handshake is logged again.
_IF_REJECTED: Final = "Give both ends the same cluster key, prefix and TLS options, and valid certificates."
_IF_ALONE: Final = "Check that the nodes run, the addresses in the URL, and the firewalls."


class Tcp(Sockets):
    """The TCP transport of one node or client.  See `open_tcp` for the arguments."""

    def __init__(
        self, url: str, *, own_id: int | str, cluster: bytes, prefix: str, settings: Settings, **more: object
    ) -> None:
        self._options = options = Options(url)
        self._own = Identity(str(own_id), cluster.hex(), os.urandom(8).hex())
        self._prefix = prefix
        self._certificates = None
        if options.files:
            from raftplug_tcp.tls import Certificates  # It imports asyncio.

            self._certificates = Certificates(options.files)
        self._address: Address | None
        listener, self._address = (None, None) if self._own.is_client else listen(options)
        super().__init__(listener)
        self._exit = ExitStack()
        if self._certificates is not None:
            self._exit.enter_context(self._certificates.reloadable())
        # How many ticks of the one-second timer a connection may stay silent before it is closed.  An authenticated
        # client connection gets `_CLIENT_FACTOR` times as many.
        self._patience = max(_SILENT_TICKS, math.ceil(4 * settings.election_timeout_ms / 1000))
        self._secrets: tuple[bytes, ...] = ()
        self._members: dict[str, int | str] = {}
        self._report: Callable[[int | str], None] = lambda id: None
        self._directory = Directory()
        self._record: dict[str, Any] | None = None
        self._dialing = Dialing(bool(options.files), self._tend_soon)
        self._unproven: dict[Link, None] = {}  # Accepted connections that are not authenticated yet, oldest first.
        self._proven: dict[str, list[Link]] = {}  # Authenticated connections, by peer id.
        self._held: dict[str, list[bytes]] = {}  # Messages for nodes that are not connected yet, by node id.
        self._held_bytes = self._ticks = self._loaded_tick = 0
        self._removals = 0  # The value of `Certificates.removals` when all connections were last closed.
        self._tick_at = self._held_until = 0.0
        self._search_until = math.inf
        self._has_searched = self._has_news = False
        self._is_accept_paused = False
        self._refusal = "", 0.0  # Why an incoming connection was last refused, and until when to report that.
        self._tls_failures: dict[str, int] = {}  # The tick at which each of OpenSSL's reasons was last logged.
        # Members that have connected to this node, but do not accept connections themselves.  Maps each member's id to
        # the timer tick at which that was first seen, and the problem text.
        self._one_way: dict[str, tuple[int, str]] = {}

    # -- called by the owning node or client ---------------------------------------------------------------------------

    def set_secrets(self, secrets: tuple[bytes, ...]) -> None:
        """Replace the cluster keys, and authenticate the open connections again.

        A connection is closed if its peer has not proved that it has one of the new keys.  The other peers are sent
        proof that this process has the new keys.  Without any key, only loopback addresses are allowed.
        """
        own = () if self._own.is_client else (self._options.listen, self._address)
        if not secrets:
            require_loopback(*self._options.seeds, *own)
        self._secrets = secrets
        for link in list(self._links.values()):
            if link.is_proven or (link.dial and link.handshake.transcript):
                try:
                    if link.is_proven:
                        link.handshake.verify(secrets)
                    self._note(link, "proof", *link.handshake.proofs(secrets))
                except Rejected as error:
                    self._drop(link, error)

    def believe(self, is_believed: Callable[[dict[str, Any]], bool]) -> None:
        """Set the function that verifies discovery records.

        A record that fails verification is not stored or forwarded, and no connection is made to its address.
        """
        self._directory.is_believed = is_believed

    def set_cluster(self, cluster: bytes) -> None:
        """Route messages to the nodes of `cluster` from now on."""
        self._own = self._own._replace(cluster=cluster.hex())
        self.set_members(frozenset(self._members.values()))
        for id in list(self._proven):
            self._route(id)

    def set_members(self, ids: frozenset[int | str]) -> None:
        """Set the ids of the members.  The transport keeps trying to connect to them, however long they are down."""
        self._members = {str(id): id for id in ids}
        self._directory.members = {(self._own.cluster, id) for id in self._members}

    def on_peer_gone(self, report: Callable[[int | str], None]) -> None:
        """Register `report`, which is called when a member's connection has closed and reconnecting is refused."""
        self._report = report

    def own_address(self) -> str | None:
        """Return the advertised HOST:PORT."""
        return None if self._address is None else str(self._address)

    def announce(self, record: dict[str, Any]) -> None:
        """Store this node's discovery record, and send it to every connected process."""
        self._record = record
        self._directory.write(record, 0, monotonic())
        self._tell_all()

    def directory(self) -> list[dict[str, Any]]:
        """Return the discovery records that have reached this process."""
        return self._directory.records(monotonic())

    def directory_is_complete(self) -> bool:
        """Return whether the search for discovery records is over: all known addresses were tried, or it timed out.

        Always False for a client that has no connection and was rejected by a node, for example for a wrong key.  Nodes
        do not send their records to such a client.
        """
        return self._has_searched and not (self._own.is_client and not self._proven and self._dialing.rejections())

    def problems(self) -> list[str]:
        """Return the transport's problems: incompatible peers, no reachable node, and refused or one-way connections.

        An individual node that is down is not listed, because the failure detector reports that.
        """
        lines: list[str] = [Problem("transport", each, _IF_REJECTED) for each in self._dialing.rejections()]
        is_alone = all(id.startswith("~") or id == self._own.id for id in self._proven)
        if is_alone and self._has_searched and not lines and (self._own.is_client or self._members):
            failures = ", ".join(self._dialing.failures()[:5]) or "no address is known"
            lines.append(Problem("transport", f"no node is reachable: {failures}", _IF_ALONE))
        if monotonic() < self._refusal[1]:
            lines.append(Problem("connections_refused", f"cannot accept connections: {self._refusal[0]}"))
        lasting = (text for since, text in self._one_way.values() if self._ticks - since >= _ONE_WAY_TICKS)
        return [*lines, *(Problem("address_unreachable", text) for text in lasting)]

    def examine_server(self) -> dict[str, Any] | None:
        """Check connectivity: try to connect to every node, and return the failures, the latency and the nodes reached.

        Raises TransportError if no node is reachable.  Only a client makes this check.  For a node, this returns None,
        because a node starts whether or not other nodes are running.
        """
        if not self._own.is_client:
            return None
        began, latency = monotonic(), 0.0
        while not self._has_searched:
            self.wait(0.05)
            if self._proven and not latency:
                latency = monotonic() - began
        if not self._proven:
            raise TransportError("; ".join(self.problems()))
        return {
            "problems": [f"cannot connect to {each}" for each in self._dialing.failures()],
            "latency_ms": 1000 * latency / 3,  # A connection takes about three round trips.
            "server": f"{'TLS' if self._certificates else 'TCP'} to {', '.join(sorted(self._proven))}",
            "maxmemory_policy": None,
        }

    def close(self) -> None:
        """Withdraw this node's discovery record, try briefly to send queued data, and close all sockets."""
        if self._record is not None:
            self._directory.write(self._record, SHOWN_S, monotonic())
            self._tell_all()
        self.flush()
        until = monotonic() + _CLOSE_S
        while any(link.out for link in self._links.values()) and monotonic() < until:
            self._inbox.clear()
            self.wait(0.01)
        for link in self._links.values():
            with suppress(OSError):
                # Drain the socket.  Closing it with unread data would send a reset, which discards unsent data.
                link.socket.recv(1 << 16)
        self._release()
        self._exit.close()

    # -- timers --------------------------------------------------------------------------------------------------------

    def _tend_soon(self) -> None:
        self._due = 0.0
        self.wake()

    def _tend(self, now: float) -> None:
        if now >= self._tick_at:
            self._tick_at = now + TICK_S
            self._tick()
        self._due = self._tick_at
        if now >= self._held_until:
            self._held, self._held_bytes = {}, 0
        if self._has_news:
            self._has_news = False
            self._dialing.hurry()
            self._tell_all()
        wanted = (*self._options.seeds, *self._directory.addresses(now))
        for dial in self._dialing.plan((each for each in wanted if each != self._address or not each.ip()), now):
            if dial.due <= now:
                self._dial(dial)
            if dial.due < self._due:
                self._due = dial.due
        if not self._has_searched:
            self._search_until = min(self._search_until, now + _SEARCH_S)
            self._has_searched = now >= self._search_until or self._dialing.has_tried_all()

    def _tick(self) -> None:
        self._ticks += 1
        if self._is_accept_paused and self._listener is not None:
            self._is_accept_paused = False
            self._poller.modify(self._listener.fileno(), POLLIN)
        if self._certificates is not None and self._removals != self._certificates.removals:
            self._removals = self._certificates.removals
            for link in list(self._links.values()):  # Every peer must present its certificate again.
                self._drop(link, ConnectionAbortedError("a CA was removed"))
        if not self._own.is_client:
            self._find_one_way()
        for link in list(self._links.values()):
            is_client = self._own.is_client or link.handshake.peer.is_client
            factor = _CLIENT_FACTOR if is_client and link.is_proven else 1
            link.silence += 1
            if link.silence > factor * self._patience:
                self._drop(link, TimeoutError("no answer"))
            elif link.is_proven and (self._ticks + link.fd) % factor == 0:
                self._tell(link)

    def _find_one_way(self) -> None:
        """Record the members that have connected to this node, but accept no connection at their own address."""
        before, self._one_way = self._one_way, {}
        for id in self._members:
            links, address = self._proven.get(id), self._directory.address_of((self._own.cluster, id))
            only_dials = links and not any(link.dial for link in links)
            if only_dials and address and (reason := self._dialing.failure_of(address)):
                text = f"{id} runs, but accepts no connection at {address}: {reason}"
                self._one_way[id] = before.get(id, (self._ticks,))[0], text

    def _tell(self, link: Link) -> None:
        """Send the discovery records that changed since they were last sent on this link, then a ping to mark the end.

        A client sends only the ping.
        """
        if not self._own.is_client:
            for news in self._directory.since(link.told, monotonic()):
                self._note(link, "record", *news)
            link.told = self._directory.changes
        self._note(link, "ping")

    def _tell_all(self) -> None:
        for link in self._links.values():
            if link.is_proven and not self._own.is_client:
                self._tell(link)

    # -- connections ---------------------------------------------------------------------------------------------------

    def _dial(self, dial: Dial) -> None:
        """Start a connection attempt to the endpoint of `dial`."""
        if self._certificates and self._own.is_client and self._ticks > self._loaded_tick + 1:
            self._loaded_tick = self._ticks
            # A node reloads its TLS files on SIGHUP.  A client gets no such signal, so it reloads them here.
            with suppress(InvalidArgument):
                self._certificates.reload()
        dial.due = math.inf
        try:
            self._open(socket.socket(dial.endpoint[0]), dial)
        except (OSError, ValueError) as error:
            self._on_failed(dial, error)

    def _accept(self) -> None:
        """Accept pending connections.  If too many are still unauthenticated, close the oldest of those."""
        assert self._listener is not None
        for _ in range(_ACCEPTS):
            try:
                connection, _ = self._listener.accept()
            except OSError as error:
                if error.errno in (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM):
                    self._is_accept_paused, self._refusal = True, (reason_of(error), monotonic() + _REPORTED_S)
                    # Out of descriptors or memory.  Stop polling the listener until the next tick of the one-second
                    # timer, or the event loop would spin.
                    self._poller.modify(self._listener.fileno(), 0)
                return
            with suppress(OSError):
                self._unproven[self._open(connection, None)] = None
            if len(self._unproven) > _files() // 16:
                self._drop(next(iter(self._unproven)), TimeoutError("no proof"))

    def _open(self, connection: socket.socket, dial: Dial | None) -> Link:
        """Register a socket as a `Link`.  With `dial`, start connecting to its endpoint; None means it was accepted."""
        try:
            connection.setblocking(False)
            if dial is not None:
                # The kernel may pick, as this socket's source port, a port on which a node will later want to listen.
                # SO_REUSEADDR lets that node bind the port anyway.
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                with suppress(BlockingIOError):
                    connection.connect(dial.endpoint[1])
            link = Link(connection, Handshake(self._own, self._prefix, dial is not None), dial)
            self._add(link)
        except BaseException:
            connection.close()
            raise
        return link

    def _secure(self, link: Link) -> None:
        """If TLS is configured, wrap the link's socket on the first call, and continue the TLS handshake."""
        if self._certificates is None:
            return
        with forks.postponed():
            if not isinstance(link.socket, ssl.SSLSocket):
                # Wrap a duplicate of the socket.  If wrapping fails, it closes the descriptor that it was given, and
                # the original descriptor is still registered with the poller.
                with link.socket.dup() as duplicate:
                    secured = self._certificates.wrap(duplicate, link.dial.address.host if link.dial else None)
                self._remove(link)
                link.socket, link.fd = secured, secured.fileno()
                self._add(link)
            link.socket.do_handshake()

    def _on_note(self, link: Link, note: object) -> None:
        """Handle a note (a control message of the transport): a ping, a discovery record or a handshake step.

        Raises Rejected if the handshake fails, or if the peer reports that it has rejected this process.
        """
        handshake, dial = link.handshake, link.dial
        match note:
            case ["ping", *_] if link.is_proven:
                if dial and dial.is_up:
                    # The connection is stable, so its loss must be logged even if an earlier one had the same reason.
                    dial.pause, dial.failure = 0.0, ""
                elif dial:
                    dial.is_up, dial.is_rejected, dial.reached = True, False, handshake.peer
                    self._due = 0.0
            case ["record", dict(record), int(number), int(age_ms), *_] if link.is_proven:
                if self._directory.merge(record, number, age_ms, monotonic()):
                    self._has_news, self._due = True, 0.0
            case ["hello", *hello] if not handshake.transcript:
                handshake.greet(hello)
                # The end that opened the connection is the first to send its proof (an HMAC made with the cluster key).
                # So a stranger who connects receives no HMAC from which to guess the key.
                if dial:
                    self._note(link, "proof", *handshake.proofs(self._secrets))
            case ["proof", *proofs] if handshake.transcript:
                handshake.received = proofs
                handshake.verify(self._secrets)
                if not link.is_proven:
                    self._admit(link)
            case ["rejected", str(reason), *_] if reason.isprintable():
                raise Rejected(reason[:200])
            case _ if not link.is_proven:  # Once authenticated, ignore unknown notes: later versions may add some.
                raise Rejected("invalid handshake")

    def _admit(self, link: Link) -> None:
        """Start using a connection whose peer has just proved that it has a cluster key.

        If the peer opened the connection, reply with this end's proof.  Raises Rejected if the peer is a client and
        this node has too many connections for its open file limit.
        """
        peer = link.handshake.peer
        if link.dial is None:
            if peer.is_client and len(self._links) - len(self._unproven) >= _files() * 3 // 8:
                self._refusal = "too many clients for the limit of open files", monotonic() + _REPORTED_S
                raise Rejected("the node has too many clients: raise its limit of open files")
            del self._unproven[link]
            self._note(link, "proof", *link.handshake.proofs(self._secrets))
        if self._has_searched and not (self._own.is_client or peer.is_client or peer.id in self._proven):
            # A node has newly connected, so the network may have been down.  Retry all unconnected addresses, because
            # the nodes there may have newer discovery records.
            self._has_searched = False
            self._search_until = math.inf
            self._dialing.search_again()
            self._tend_soon()
        link.is_proven = True
        self._proven.setdefault(peer.id, []).append(link)
        self._tell(link)
        self._route(peer.id)

    def _route(self, id: str) -> None:
        """Choose the connections on which messages for `id` are sent: one to each process that has this id.

        If several processes claim the id, messages go to all of them.  The nodes and clients that use the transport
        decide which process is genuine.
        """
        chosen = {}
        for link in sorted(self._proven[id], key=lambda link: link.handshake.transcript):
            peer = link.handshake.peer
            if peer.process != self._own.process and (peer.is_client or peer.cluster == self._own.cluster):
                chosen[peer.process] = link
        forms: list[int | str] = [id, int(id)] if id.isdecimal() and str(int(id)) == id else [id]
        for form in forms:
            if chosen:
                self._routes[form] = list(chosen.values())
            else:
                self._routes.pop(form, None)
        if chosen:
            for message in self._held.pop(id, ()):
                self.send_message(id, message)
        elif not self._proven[id]:
            del self._proven[id]

    def _on_no_route(self, id: str, message: bytes) -> None:
        """Briefly hold a client's message for a known node that is not connected yet.

        A client learns of the leader just before it connects to it, so this saves its first request a retry.
        """
        size = self._held_bytes + len(message) + 64
        if self._own.is_client and (self._own.cluster, id) in self._directory and size <= _HELD_BYTES:
            if not self._held_bytes:
                self._held_until = monotonic() + TICK_S
            self._held.setdefault(id, []).append(message)
            self._held_bytes = size

    def _on_closed(self, link: Link, error: Exception) -> None:
        self._unproven.pop(link, None)
        if link.is_proven:
            self._proven[link.handshake.peer.id].remove(link)
            self._route(link.handshake.peer.id)
        elif link.is_connected and not link.handshake.transcript and isinstance(error, ConnectionError):
            error = ConnectionResetError("closed without a greeting; do both ends have the same TLS options?")
        if link.dial:
            self._on_failed(link.dial, error)
        elif link.is_proven and not (link.handshake.peer.is_client or isinstance(error, ConnectionError)):
            # This end has closed a connection that another node opened.  That node may not learn the reason.
            _logger.info(
                "%s: closed the connection from %s: %s", self._own.id, link.handshake.peer.id, reason_of(error)
            )
        elif not link.is_connected and _is_tls_failure(error):
            self._log_tls_failure(reason_of(error))

    def _log_tls_failure(self, reason: str) -> None:
        """Log why the TLS handshake of an incoming connection failed.  The peer receives only a vague alert."""
        if self._ticks - self._tls_failures.get(reason, -_TLS_LOG_TICKS) >= _TLS_LOG_TICKS:
            self._tls_failures[reason] = self._ticks
            _logger.warning("%s: the TLS handshake of an incoming connection failed: %s", self._own.id, reason)

    def _on_failed(self, dial: Dial, error: Exception) -> None:
        is_tls = _is_tls_failure(error)
        reason = f"TLS failed: {reason_of(error)}" if is_tls else reason_of(error)
        if reason != dial.failure and not self._own.is_client:
            _logger.info("%s: no connection to %s: %s", self._own.id, dial.address, reason)
        dial.fail(reason, is_tls or isinstance(error, Rejected), monotonic())
        self._due = 0.0
        if isinstance(error, ConnectionRefusedError) and (peer := dial.reached):
            dial.reached = None
            has_moved = any(link.handshake.peer != peer for link in self._routes.get(peer.id, ()))
            if peer.cluster == self._own.cluster and peer.id in self._members and not has_moved:
                self._report(self._members[peer.id])


def _is_tls_failure(error: Exception) -> bool:
    """Return whether TLS itself failed, as opposed to the peer closing the connection."""
    return isinstance(error, ssl.SSLError) and not isinstance(error, ssl.SSLEOFError | ssl.SSLZeroReturnError)


def _files() -> int:
    """Return the open file limit, capped at `_MAX_FILES`.

    Callers allow connections only a fraction of this number, because a node's services (such as HTTP) may use half of
    the descriptors, and its storage needs some too.
    """
    return min(open_files(), _MAX_FILES)
