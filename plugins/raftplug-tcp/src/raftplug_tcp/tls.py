"""Mutual TLS: both ends show a certificate that the cluster's CA signed."""

from __future__ import annotations

import socket
import ssl
from collections.abc import Mapping

from raftplug import urls
from raftplug.errors import InvalidArgument
from raftplug.kit.listener import Listener


class Certificates(Listener):
    """The contexts for both directions.  As a `Listener` they are reloaded on SIGHUP; they open no socket."""

    def __init__(self, files: Mapping[str, str]) -> None:
        options = {"certificate": files["certificate"], "key": files.get("key"), "clients": files["ca"]}
        super().__init__(urls.build("tcp", options=options), port=0, tokens=False)

    def reload(self) -> None:
        """Read the files again, from any thread.  After InvalidArgument the previous ones stay in use."""
        super().reload()
        dialing = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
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

    def wrap(self, plain: socket.socket, host: str | None) -> ssl.SSLSocket:
        """Take over a socket that is connected to `host`, or an accepted one."""
        context = self._accepting if host is None else self._dialing
        return context.wrap_socket(plain, host is None, do_handshake_on_connect=False, server_hostname=host)
