"""`raftplug key`: writes a new encrypting cluster key, or a client key derived from a cluster key."""

from __future__ import annotations

import os
import secrets
import stat
from contextlib import ExitStack
from importlib.util import find_spec
from pathlib import Path

import click

from raftplug.base.ids import check_group, check_id
from raftplug.cli import options, output
from raftplug.errors import InvalidArgument, StorageError
from raftplug.storage.filesystem import create, sync
from raftplug.system import IS_POSIX, sync_all
from raftplug.wire.client_key import ClientKey, derive
from raftplug.wire.cluster_key import ENCRYPT, FILE_SUFFIX, INSTALL, cluster_keys, read_key_file
from raftplug.wire.permissions import Permissions


@click.command("key")
@click.argument("file", type=options.NamedPath(path_type=Path, readable=False))
@click.option("--client", metavar="NAME", help="Create a client key. NAME identifies it in errors and revocations.")
@click.option(
    "--from",
    "source",
    metavar="FILE",
    help="File with the cluster key to derive the client key from. If it has two keys, the first is used.",
)
@click.option("--read", metavar="GROUP", multiple=True, help="Allow the client to query and watch GROUP.")
@click.option("--write", metavar="GROUP", multiple=True, help="Allow the client to read and change all data in GROUP.")
@click.option("--backup", metavar="GROUP", multiple=True, help="Allow the client to read and back up GROUP.")
def command(file: Path, client: str | None = None, source: str | None = None, **rights: tuple[str, ...]) -> None:
    """Create a cluster key that encrypts all traffic, or a client key.

    FILE must not exist yet, and is created readable only by its owner. Pass it to nodes and clients with --key-file.
    They need the cryptography package, which the extra raftplug[encryption] installs.

    A client key has only the rights given by --read, --write and --backup. Repeat an option for several groups, or
    give '*' for all groups.

    \b
    Exit codes: 0 written; 1 FILE cannot be written; 2 FILE exists, or usage error.

    \b
    Example:
      raftplug key cluster.key
      raftplug key web.key --client web --from cluster.key --read default
    """
    if str(file) == "-":
        raise InvalidArgument("a key is not written to standard output: name a file")
    text, what = f"{ENCRYPT}{secrets.token_hex(32)}", "an encrypting cluster key"
    if client is not None or source is not None or any(rights.values()):
        key = _client_key(client, source, rights)
        text, what = key.text(), f"the client key {key.permissions!r}"
    try:
        _write_new(file, f"{text}\n".encode())
    except FileExistsError:
        raise InvalidArgument(f"{file} exists, and is never overwritten with a key: name a new file") from None
    except OSError as error:
        raise StorageError(f"cannot write {file}: {error.strerror}") from None
    output.say(f"wrote {what} to {file}")
    if find_spec("cryptography") is None:
        output.note(f"nodes and clients need the package cryptography for it, which is missing here: {INSTALL}")


def _client_key(name: str | None, source: str | None, rights: dict[str, tuple[str, ...]]) -> ClientKey:
    if name is None or source is None or not any(rights.values()):
        raise InvalidArgument("a client key needs --client NAME, --from FILE, and --read, --write or --backup GROUP")
    if name.endswith(FILE_SUFFIX):  # Its revocation could not be told from one that names the key's file by mistake.
        raise InvalidArgument(f"--client takes a name, not a file: write --client {name.removesuffix(FILE_SUFFIX)}")
    parent, *others = cluster_keys(read_key_file(source))
    if others:
        output.note(f"{source} has two keys: this client key works only as long as the nodes keep the first")
    if check_id(name, "name") in parent.revoked:
        raise InvalidArgument(f"the name {name!r} is revoked: choose another")
    rules = {f"{each if each == '*' else check_group(each)}={right}" for right in rights for each in rights[right]}
    return derive(parent, Permissions("+".join([name, *sorted(rules)])))


def _write_new(path: Path, data: bytes) -> None:
    """Durably create a file that only its owner can read.

    The file is removed on failure, since a truncated key could be mistaken for a valid one.
    """
    descriptor = create(str(path))
    with ExitStack() as on_failure:
        on_failure.callback(path.unlink)
        with open(descriptor, "wb") as file:
            _require_private(path, descriptor)
            file.write(data)
            file.flush()
            sync_all(descriptor)
        sync(str(path.resolve().parent))
        on_failure.pop_all()


def _require_private(path: Path, descriptor: int) -> None:
    """Fail if the file system refuses chmod, which `create` tolerates, or ignores it."""
    if not IS_POSIX:
        return
    advice = "a key needs mode 600, so use a file system that allows chmod"
    try:
        os.fchmod(descriptor, 0o600)
    except OSError as error:
        raise StorageError(f"cannot write {path}: {error.strerror}: {advice}") from None
    mode = stat.S_IMODE(os.fstat(descriptor).st_mode)
    if mode & (stat.S_IRGRP | stat.S_IROTH):
        raise StorageError(f"cannot write {path}: other users could read it, since it gets mode {mode:o}: {advice}")
