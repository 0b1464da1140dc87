"""`raftplug key`: writes a new cluster key that encrypts."""

from __future__ import annotations

import secrets
from contextlib import ExitStack
from importlib.util import find_spec
from pathlib import Path

import click

from raftplug.cli import options, output
from raftplug.errors import InvalidArgument, StorageError
from raftplug.storage.filesystem import create, sync
from raftplug.system import sync_all
from raftplug.wire.cluster_key import ENCRYPT, INSTALL


@click.command("key")
@click.argument("file", type=options.NamedPath(path_type=Path, readable=False))
def command(file: Path) -> None:
    """Create a cluster key that encrypts all traffic.

    FILE must not exist, and only its owner can read it. Give it to every node and client, as with --key-file. They need
    the package cryptography, which the extra raftplug[encryption] installs.

    \b
    Exit codes: 0 written; 1 FILE cannot be written; 2 FILE exists, or usage error.

    \b
    Example:
      raftplug key cluster.key
    """
    if str(file) == "-":
        raise InvalidArgument("a key is not written to standard output: name a file")
    try:
        _write_new(file, f"{ENCRYPT}{secrets.token_hex(32)}\n".encode())
    except FileExistsError:
        raise InvalidArgument(f"{file} exists, and is never overwritten with a key: name a new file") from None
    except OSError as error:
        raise StorageError(f"cannot write {file}: {error.strerror}") from None
    output.say(f"wrote an encrypting cluster key to {file}")
    if find_spec("cryptography") is None:
        output.note(f"nodes and clients need the package cryptography for it, which is missing here: {INSTALL}")


def _write_new(path: Path, data: bytes) -> None:
    """Create a private file, durably.  After a failure it is removed, since a part of a key could pass for a key."""
    descriptor = create(str(path))
    with ExitStack() as on_failure:
        on_failure.callback(path.unlink)
        with open(descriptor, "wb") as file:
            file.write(data)
            file.flush()
            sync_all(descriptor)
        sync(str(path.resolve().parent))
        on_failure.pop_all()
