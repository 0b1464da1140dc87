"""Validates and parses node ids, client ids, group names and cluster names, and computes their digests for the wire.

The digests are pure functions of the names, so processes compute the same ones without ever communicating.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Mapping, Sequence
from enum import Enum
from typing import Final

import msgpack

from raftplug.base.constants import LIMIT
from raftplug.errors import InvalidArgument
from raftplug.inspection.foreign import described, short

Name = str
"""Use instead of `str` in annotations of compiled modules, where `str` would reject a subclass such as a `StrEnum`."""

Id = int | str
"""A node id (see `check_id`), unique in its cluster; or a client id, which starts with "~" and is globally unique."""

CLIENT_KEY_MARK: Final = "~grant."
"""The prefix of the id of every client that has a client key."""
CLIENT_MARK: Final = "~"
NO_CLUSTER: Final = bytes(16)
"""The placeholder cluster id of a process that does not belong to a cluster yet."""
_CHARACTERS: Final = frozenset("ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789._-")


def check_id(value: object, what: str = "id") -> Id:
    """Return `value` if it is a valid node id: an int in [0, 2^63), or 1 to 64 of the characters A-Z a-z 0-9 . _ -

    Args:
        value: the id to check.
        what: the argument's name, for the error message.

    Raises:
        InvalidArgument: `value` is not a valid id.
    """
    if type(value) is int and 0 <= value < LIMIT:
        return value
    if issubclass(type(value), str) and issubclass(type(value), Enum):
        value = str.__str__(value)
    if type(value) is str and 1 <= len(value) <= 64 and _CHARACTERS.issuperset(value):
        return value
    raise InvalidArgument(
        f"invalid {what} {short(value)}: use 1 to 64 letters, digits, '.', '_' or '-', or a whole number"
    )


def check_ids(values: object, what: str = "peer") -> list[Id]:
    """Return `values` as a list of valid node ids.

    Args:
        values: an iterable of ids.  A string is rejected, because iterating over it would yield its characters.
        what: what to call one id in the error message.

    Raises:
        InvalidArgument: `values` is not iterable, raises during iteration, or contains an invalid id.
    """
    if isinstance(values, str | bytes) or not isinstance(values, Iterable):
        raise InvalidArgument(f"{what}s must be a list of ids, not {short(values)}")
    try:
        given = list(values)
    except Exception as error:
        raise InvalidArgument(f"{what}s must be a list of ids, and cannot be read: {described(error)}") from error
    ids = [check_id(value, what) for value in given]
    numbers = {str(id) for id in ids if isinstance(id, int)}
    for id in ids:
        if id in numbers:
            raise InvalidArgument(f"the {what}s {id} and {id!r} name the same node")
    return ids


def as_known(id: Id, known: Iterable[Id]) -> Id:
    """Return the id in `known` that prints the same as `id`, or else `id`.  On a command line, 1 and "1" look alike."""
    return next((each for each in known if str(each) == str(id)), id)


def parse_id(text: str, what: str = "id") -> Id:
    """Parse a node id from the command line.  Return an int if `text` is exactly how an int id prints, or else `text`.

    Raises:
        InvalidArgument: `text` is not a valid id.
    """
    check_id(text, what)
    return int(text) if text.isdigit() and str(int(text)) == text and int(text) < LIMIT else text


def is_client(id: Id) -> bool:
    """Return whether `id` is a client id.  Client ids start with "~", and are unique across clusters."""
    return isinstance(id, str) and id.startswith(CLIENT_MARK)


def check_group(value: object) -> str:
    """Return `value` if it is a valid group name: 1 to 64 of the characters A-Z a-z 0-9 . _ -

    Raises:
        InvalidArgument: `value` is not a valid name.
    """
    if type(value) is str and 1 <= len(value) <= 64 and _CHARACTERS.issuperset(value):
        return value
    raise InvalidArgument(f"invalid group name {short(value)}: use 1 to 64 letters, digits, '.', '_' or '-'")


def check_cluster_name(value: str) -> str:
    """Return `value` if it is a valid cluster name, or raise InvalidArgument."""
    if 1 <= len(value) <= 64 and _CHARACTERS.issuperset(value):
        return value
    raise InvalidArgument(f"invalid cluster name {short(value)}: use 1 to 64 letters, digits, '.', '_' or '-'")


def listed(groups: Iterable[str]) -> str:
    """Format group names for a message, showing at most 10 of them."""
    names = sorted(groups)
    return ", ".join(names[:10]) + (f" and {len(names) - 10} more" if len(names) > 10 else "") or "none"


def group_number(name: str) -> int:
    """Return the number that stands for the group `name` on the wire: 63 bits of the name's BLAKE2b digest."""
    return int.from_bytes(hashlib.blake2b(name.encode(), digest_size=8).digest(), "little") & (LIMIT - 1)


def names_digest(group: str, peers: Sequence[Id]) -> bytes:
    """Return a cluster's address: a 16-byte digest of its initial groups and voters, under which it receives frames.

    Two clusters with the same group names and voter ids have the same digest; `cluster_id_of` tells them apart.

    Args:
        group: the names of all groups with which the cluster is bootstrapped, sorted and joined by commas.
        peers: the ids of the initial voters, in any order.
    """
    members = sorted(peers, key=_order)
    return hashlib.blake2b(msgpack.packb([group, members]), digest_size=16, person=b"raftplug cluster").digest()


def cluster_id_of(names: bytes, directories: Mapping[Id, bytes]) -> bytes:
    """Return the 16-byte cluster id, which is different for each bootstrap.

    Args:
        names: the cluster's `names_digest`.
        directories: the 16-byte data directory id of each initial voter, by node id.
    """
    pairs = [[id, directories[id]] for id in sorted(directories, key=_order)]
    return hashlib.blake2b(msgpack.packb([names, pairs]), digest_size=16, person=b"raftplug founded").digest()


def incarnation(directory_id: bytes, nonce: int) -> bytes:
    """Return the 24 bytes that identify one incarnation of a node: its data directory id, then its process's nonce."""
    return directory_id + nonce.to_bytes(8, "little")


def _order(id: Id) -> tuple[bool, Id]:
    return isinstance(id, str), id
