"""Mutual TLS: both ends present a certificate signed by the cluster's CA."""

from __future__ import annotations

import socket
import ssl
from collections.abc import Mapping

from raftplug import urls
from raftplug.errors import InvalidArgument
from raftplug.kit.listener import Listener


class Certificates(Listener):
    """The TLS contexts for incoming and outgoing connections.

    This subclasses `Listener` so that the files are reloaded on SIGHUP.  It opens no socket.

    Attributes:
        removals: how many reloads have removed a CA.  It changes only once the new contexts are in use.
    """

    def __init__(self, files: Mapping[str, str]) -> None:
        options = {"certificate": files["certificate"], "key": files.get("key"), "clients": files["ca"]}
        super().__init__(urls.build("tcp", options=options), port=0, tokens=False)

    def reload(self) -> None:
        """Reload the TLS files.  Thread-safe.  If this raises InvalidArgument, the previous contexts stay in use."""
        super().reload()
        dialing = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        dialing.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # Trust an intermediate CA, as the listener does.
        try:
            dialing.load_cert_chain(self.options["certificate"], self.options["key"] or None, password="")
            dialing.load_verify_locations(self.options["clients"])
        except OSError as error:
            raise InvalidArgument(f"the TLS files changed while they were read: {error}") from None
        assert self.tls is not None
        accepting = self.tls.current
        accepting.minimum_version = dialing.minimum_version = ssl.TLSVersion.TLSv1_3
        accepting.num_tickets = 0
        self._accepting, self._dialing = accepting, dialing
        self.removals = self._removals

    def wrap(self, plain: socket.socket, host: str | None) -> ssl.SSLSocket:
        """Wrap a socket in TLS, without starting the handshake.

        `host` is the remote host of an outgoing connection, or None for an incoming connection.
        """
        context = self._accepting if host is None else self._dialing
        return context.wrap_socket(plain, host is None, do_handshake_on_connect=False, server_hostname=host)
