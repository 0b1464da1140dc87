"""Decodes and validates the data of a `Configuration`.  configuration.py has the rules about members and quorums.

Both cores import this module, so the decoders take the calling core's `Configuration` class as an argument.
"""

from collections.abc import Callable, Mapping
from typing import Final, TypeVar

from raftplug import codec
from raftplug.base.ids import Id
from raftplug.base.protocol import FENCES
from raftplug.errors import InvalidArgument, MalformedMessage

_T = TypeVar("_T")
_MAX_FIELDS: Final = 7  # The length of the longest list that `Configuration.plain` returns.


def decode(payload: bytes, construct: Callable[..., _T]) -> _T:
    """Decode the payload of a configuration entry, and build the result with `construct` (a `Configuration` class).

    Raises:
        MalformedMessage: the payload is not a configuration.  Every replica ignores such an entry.
        InvalidArgument: a later release wrote the payload, so this release must not accept the entry.
    """
    data = codec.decode(payload)
    try:
        return from_plain(data, construct)
    except InvalidArgument as error:
        # Extra fields mean a later release.  The exception is a known fence: an entry that is made too long on
        # purpose, to stop earlier releases when the group's protocol version rises.
        is_from_later_release = isinstance(data, list) and len(data) > _MAX_FIELDS and payload not in FENCES
        if is_from_later_release:
            raise
        raise MalformedMessage(str(error)) from None


def from_plain(data: object, construct: Callable[..., _T]) -> _T:
    """Build a configuration from the result of `Configuration.plain`, or raise `InvalidArgument`."""
    if not isinstance(data, list) or len(data) not in (5, 6, 7) or not isinstance(data[4], list):
        raise InvalidArgument("configuration: not the plain data of one")
    voters, outgoing, learners, joining, pairs = data[:5]
    for pair in pairs:
        if not isinstance(pair, list) or len(pair) != 2 or not isinstance(pair[0], (int, str)):
            raise InvalidArgument("configuration: not the plain data of one")
    witnesses = data[5] if len(data) > 5 else ()
    cluster_id = data[6] if len(data) > 6 else b""
    departed = {key[1:]: note for key, note in pairs if str(key).startswith("~")}
    description = departed.pop("/", b"")
    return construct(voters, outgoing, learners, joining, dict(pairs), witnesses, cluster_id, departed, description)


def sorted_ids(members: object) -> tuple[Id, ...]:
    """Return a list of distinct ids as a sorted tuple, with integers first, or raise `InvalidArgument`."""
    if not isinstance(members, (list, tuple)):
        raise InvalidArgument("configuration: members must be a list of ids")
    for member in members:
        if type(member) is not int and not isinstance(member, str):
            raise InvalidArgument(f"configuration: {member!r} is not an id")
    if len(set(members)) != len(members):
        raise InvalidArgument("configuration: duplicate id")
    return tuple(sorted(members, key=lambda member: (isinstance(member, str), member)))


def check_roles(voters: tuple[Id, ...], learners: tuple[Id, ...], joining: tuple[Id, ...]) -> None:
    if set(learners) & set(voters):
        raise InvalidArgument("configuration: a member is voter and learner at once")
    if set(joining) - set(learners):
        raise InvalidArgument("configuration: only a learner can be joining")


def check_directory_ids(directory_ids: Mapping[Id, object]) -> None:
    if not all(isinstance(uuid, bytes) for uuid in directory_ids.values()):
        raise InvalidArgument("configuration: the uuid of a data directory must be bytes")


def checked_cluster_id(cluster_id: object) -> bytes:
    if not isinstance(cluster_id, bytes) or len(cluster_id) not in (0, 16):
        raise InvalidArgument("configuration: the id of a cluster has 16 bytes")
    return cluster_id
