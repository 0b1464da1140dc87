"""`LossyProxy`: a TCP proxy that can swallow data without closing a connection."""

import select
import socket
import socketserver
import threading
from contextlib import suppress
from urllib.parse import urlsplit


class LossyProxy(socketserver.ThreadingTCPServer):
    """Forwards connections to `target` within a `with` block.  While `is_lossy`, data goes to `swallowed` instead."""

    request_queue_size = 64

    def __init__(self, target):
        super().__init__(("127.0.0.1", 0), _Forwarder)
        self.url = f"http://127.0.0.1:{self.server_address[1]}"
        self.target = (urlsplit(target).hostname, urlsplit(target).port)
        self.is_lossy = False
        self.is_open = True
        self.swallowed = []

    def __enter__(self):
        threading.Thread(target=self.serve_forever, args=(0.05,)).start()
        return self

    def __exit__(self, *_):
        self.is_open = False
        self.shutdown()
        self.server_close()


class _Forwarder(socketserver.BaseRequestHandler):
    def handle(self):
        proxy = self.server
        with suppress(OSError), socket.create_connection(proxy.target) as target:
            other_end = {self.request: target, target: self.request}
            while proxy.is_open:
                for source in select.select(list(other_end), [], [], 0.05)[0]:
                    if not (data := source.recv(1 << 16)):
                        return
                    if proxy.is_lossy:
                        proxy.swallowed.append(data)
                    else:
                        other_end[source].sendall(data)
