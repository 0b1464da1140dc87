"""The floor: the minimum cost of a durable commit without raftplug, which is two server hops and one disk write.

As in a real commit, two processes write the same bytes at the same time: this process, and a partner that responds
after its write.  The sockets are raw, the stream entries have explicit ids, and XREAD is already waiting when the clock
starts, so that only the server, the kernel and the disk are measured.

When run as a module, this is the partner.  It exits when the server closes the connection, and removes the directory.
"""

from __future__ import annotations

import contextlib
import json
import os
import secrets
import shutil
import socket
import sqlite3
import subprocess
import sys
import threading
from pathlib import Path
from time import perf_counter
from typing import Any, Final
from urllib.parse import unquote, urlsplit

from raftplug.runtime.launcher import Launcher, Stop
from raftplug.system import sync_data

DISKS: Final = ("sqlite", "fdatasync")
"""One SQLite transaction with synchronous=FULL, or a bare write and fdatasync."""


class Floor:
    """The measuring side of the floor benchmark.  It starts the partner process.

    Args:
        url: the server's URL.
        directory: a directory to create, in which both processes write.
        disk: one of DISKS.
        size: the size of each message and each disk write, in bytes.
    """

    def __init__(self, url: str, directory: Path, disk: str, size: int) -> None:
        directory.mkdir()
        names = (f"floor:{secrets.token_hex(4)}:", directory)
        options = {"url": url, "prefix": names[0], "directory": str(directory), "disk": disk, "size": size}
        self._hop = _Hop(url, f"{names[0]}there", f"{names[0]}back", size)
        self._disk = _disk(disk, directory / "a")
        self._launcher = Launcher(Stop.END_OF_INPUT)
        command = [sys.executable, "-m", "raftplug.bench.floor", json.dumps(options)]
        self._partner = self._launcher.spawn(command, stdout=subprocess.DEVNULL)

    def exchange(self) -> float:
        """Run one exchange with the partner, and return its duration in seconds."""
        self._hop.listen()
        begin = perf_counter()
        self._hop.send()
        self._disk.commit(self._hop.payload)
        self._hop.receive()
        elapsed = perf_counter() - begin
        self._hop.settle()
        return elapsed

    def close(self) -> None:
        """Stop the partner, and close the connections and the file."""
        self._hop.close()
        self._partner.kill()  # Kill it first: if its stdin closed, it would remove the directory.
        self._launcher.close()
        self._disk.close()

    def __enter__(self) -> Floor:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class _Hop:
    """Two server connections: one appends to the stream `there`, the other waits for the next entry in `back`."""

    def __init__(self, url: str, there: str, back: str, size: int) -> None:
        self.payload = b"x" * size
        self._there, self._back = there.encode(), back.encode()
        self._writer, self._reader = connect(url), connect(url)
        self._listened = self._sent = 0

    def listen(self) -> None:
        command = (b"XREAD", b"BLOCK", b"0", b"STREAMS", self._back, b"%d-0" % self._listened)
        self._reader.sendall(resp(*command))
        self._listened += 1

    def receive(self) -> None:
        _read(self._reader, self.payload + b"\r\n")

    def send(self) -> None:
        self._sent += 1
        identity = b"%d-0" % self._sent
        command = (b"XADD", self._there, b"MAXLEN", b"~", b"1000", identity, b"v", self.payload)
        self._writer.sendall(resp(*command))

    def settle(self) -> None:
        """Read the server's response to `send`."""
        _read(self._writer, b"-0\r\n")

    def end_with_input(self) -> None:
        """Wait until stdin closes, which happens when the parent process is killed, and then make `receive` fail."""
        os.read(0, 1)
        self._reader.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        self._writer.close()
        self._reader.close()


class _Sqlite:
    def __init__(self, path: Path) -> None:
        self._connection = sqlite3.connect(path, isolation_level=None)
        for statement in (
            "PRAGMA journal_mode = WAL",
            "PRAGMA synchronous = FULL",
            "PRAGMA fullfsync = ON",
            "CREATE TABLE log (number INTEGER PRIMARY KEY, block BLOB)",
        ):
            self._connection.execute(statement)

    def commit(self, data: bytes) -> None:
        self._connection.execute("INSERT INTO log (block) VALUES (?)", (data,))

    def close(self) -> None:
        self._connection.close()


class _File:
    def __init__(self, path: Path) -> None:
        self._fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)

    def commit(self, data: bytes) -> None:
        os.write(self._fd, data)
        sync_data(self._fd)

    def close(self) -> None:
        os.close(self._fd)


def _disk(name: str, path: Path) -> _Sqlite | _File:
    return _Sqlite(path) if name == "sqlite" else _File(path)


def connect(url: str) -> socket.socket:
    """Open a raw socket to the server at a redis:// or unix:// URL."""
    parts = urlsplit(url)
    if parts.scheme == "unix":
        connection = socket.socket(socket.AF_UNIX)
        connection.connect(unquote(parts.path))
        return connection
    connection = socket.create_connection((parts.hostname or "127.0.0.1", parts.port or 6379))
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return connection


def resp(*words: bytes) -> bytes:
    """Encode a command in RESP, the Redis protocol."""
    return b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%b\r\n" % (len(word), word) for word in words)


def _read(connection: socket.socket, end: bytes) -> bytes:
    """Read a response up to `end`, which must occur only at the end of the response.

    Raises:
        ConnectionError: the server closed the connection, or answered with an error.
    """
    data = b""
    while not data.endswith(end):
        more = connection.recv(1 << 16)
        if not more:
            raise ConnectionError(f"the server hung up after {data[:80]!r}")
        data += more
        if data.startswith(b"-"):
            raise ConnectionError(f"the server answered with an error: {data[:80]!r}")
    return data


def server_cpu_s(url: str) -> float:
    """Return the CPU time that the server has used so far, in seconds."""
    with connect(url) as connection:
        connection.sendall(resp(b"INFO", b"cpu"))
        text = _read(connection, b"\r\n\r\n").decode()
    fields = dict(line.split(":", 1) for line in text.split("\r\n") if ":" in line)
    return float(fields["used_cpu_user"]) + float(fields["used_cpu_sys"])


def _answer(options: dict[str, Any]) -> None:
    """Run the partner process: write each message to disk, then respond."""
    directory = Path(options["directory"])
    try:
        hop = _Hop(options["url"], f"{options['prefix']}back", f"{options['prefix']}there", options["size"])
        disk = _disk(options["disk"], directory / "b")
        threading.Thread(target=hop.end_with_input, daemon=True).start()
        with contextlib.suppress(ConnectionError):
            while True:
                hop.listen()
                hop.receive()
                disk.commit(hop.payload)
                hop.send()
                hop.settle()
    finally:
        shutil.rmtree(directory, ignore_errors=True)
        with contextlib.suppress(OSError):
            directory.parent.rmdir()  # Fails while other directories are there.


if __name__ == "__main__":
    _answer(json.loads(sys.argv[1]))
