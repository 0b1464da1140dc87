"""The status page for `raftplug demo --web`, which each node serves through the raftplug-http plugin."""

from __future__ import annotations

import contextlib
import os
import socket
import sys
import webbrowser
from collections.abc import Sequence

from raftplug.errors import InvalidArgument
from raftplug.plugins import default


def page_urls(nodes: Sequence[str]) -> dict[str, str]:
    """A URL with a free port for each node.

    Raises:
        InvalidArgument: the plugin is not installed.
    """
    try:
        default().service("http")
    except InvalidArgument as error:
        raise InvalidArgument(
            f"{error}; the status page needs the HTTP plugin: pip install ./plugins/raftplug-http"
        ) from None
    with contextlib.ExitStack() as held:  # Hold all sockets open together, so that the ports differ.
        ports = [held.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for _ in nodes]
    return {node: f"http://127.0.0.1:{port}/" for node, port in zip(nodes, ports, strict=True)}


def open_page(url: str) -> None:
    """Open `url` in a browser, if stdout is a terminal and a graphical display is available."""
    has_windows = sys.platform == "darwin" or "DISPLAY" in os.environ or "WAYLAND_DISPLAY" in os.environ
    if sys.stdout.isatty() and has_windows:
        with contextlib.suppress(webbrowser.Error, OSError):
            webbrowser.open(url)
