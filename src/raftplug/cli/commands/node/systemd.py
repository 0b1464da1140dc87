"""Reports the state of `raftplug node` to a service manager, using the sd_notify(3) protocol."""

from __future__ import annotations

import contextlib
import logging
import os
import socket
import time
from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

from raftplug.cli import output
from raftplug.errors import RaftplugError

if TYPE_CHECKING:
    from raftplug.node.node import Node

_SEND_S: Final = 1.0
_LOOP_S: Final = 5.0
_STATUS_CHARACTERS: Final = 500


class Notifier:
    """Sends notifications to the service manager, or does nothing if NOTIFY_SOCKET is not set.

    It removes the protocol's variables from the environment, so that no child process reports on the node's behalf.
    """

    def __init__(self) -> None:
        address = os.environ.pop("NOTIFY_SOCKET", "")
        self._address = f"\0{address[1:]}" if address.startswith("@") else address
        period, pid = os.environ.pop("WATCHDOG_USEC", ""), os.environ.pop("WATCHDOG_PID", "")
        self._ping_s = int(period) / 4e6 if period.isdecimal() and pid in ("", str(os.getpid())) else 0.0
        self._ping_at = 0.0
        self._status = ""
        self._is_ready = False
        self._is_failing = False

    def ready(self) -> None:
        """Report that the node is running.  Do not wait for a leader first: peers may be started only after this."""
        self._is_ready = True
        self._send("READY=1")

    def ready_unless_checking(self, node: Node) -> None:
        """Report that the node is running, once it has accepted its code.  Until then, a rollout must not go on."""
        if not self._is_ready and not node._is_checking():
            self.ready()

    def stopping(self) -> None:
        """Report that the node has begun to shut down."""
        self._send("STOPPING=1\nSTATUS=stopping")

    @contextlib.contextmanager
    def reloading(self) -> Iterator[None]:
        """Report the start and the end of a reload."""
        if self._is_ready:
            self._send(f"RELOADING=1\nMONOTONIC_USEC={time.monotonic_ns() // 1000}")
        yield
        if self._is_ready:
            self.ready()

    def status(self, text: str) -> None:
        """Set the line that `systemctl status` shows."""
        if text != self._status:
            self._status = text
            self._send(f"STATUS={' '.join(output.clean(text).split())[:_STATUS_CHARACTERS]}")

    def report(self, node: Node, note: str) -> None:
        """Update the status line, and feed the watchdog if the node's event loop responds.

        The watchdog therefore depends on neither a quorum nor Redis.
        """
        if not self._address:
            return
        leaders = list(node.leaders().values())
        led, without = leaders.count(node.id), leaders.count(None)
        self.status(f"groups: {led} leading, {len(leaders) - led - without} following, {without} without leader{note}")
        if self._ping_s and time.monotonic() >= self._ping_at:
            with contextlib.suppress(RaftplugError, TimeoutError):
                node._ping().result(_LOOP_S)
                self.alive()

    def alive(self) -> None:
        """Feed the watchdog, if there is one."""
        if self._ping_s:
            self._ping_at = time.monotonic() + self._ping_s
            self._send("WATCHDOG=1")

    def _send(self, message: str) -> None:
        if not self._address:
            return
        try:
            with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as channel:
                channel.settimeout(_SEND_S)
                channel.connect(self._address)
                channel.send(message.encode(errors="replace"))
            self._is_failing = False
        except OSError as error:
            if not self._is_failing:
                logging.getLogger("raftplug").warning("cannot write to NOTIFY_SOCKET: %s", error)
            self._is_failing = True
