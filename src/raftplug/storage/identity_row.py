"""The row that says which node and cluster a storage belongs to, and the checks of that row at each opening.

A node that ran on another node's data, or silently began again on an empty directory, could vote twice in a term.  So a
storage opens only for the node that created it, and a new one only on request.  Each opening also counts a *boot* and
draws a random *nonce*.  By those the other nodes recognize an outdated or copied directory.  In turn this row stores
the newest boots that this node has heard of from them.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any, Final

import msgpack

from raftplug._base.constants import LIMIT
from raftplug._base.ids import as_known, cluster_id_of
from raftplug.errors import Corrupt, WrongDirectory
from raftplug.storage.interface import Identity, PeerIncarnation
from raftplug.storage.row_format import corrupt, read_sealed, sealed, unpack_fields
from raftplug.storage.rows import REPLACE, Put, Transactional

ID_BYTES: Final = 16
"""The size of a directory's id, and of the digest that names a cluster."""
_NONCE_BYTES: Final = 8
_KEPT_NONCES: Final = 4_096  # Of earlier boots.
_REQUIRED_FIELDS: Final = 5
_LENGTHS: Final = (5, 7, 9)  # Earlier releases stored fewer fields.


def new_directory(where: str) -> WrongDirectory:
    """Return the error for a start that requires a used directory and finds a new one."""
    what = "start with bootstrap=True and peers= to found a cluster, or with join=True to become a member of one"
    return WrongDirectory(f"{where} is new: {what}")


def identity_row(identity: Identity, heard: Sequence[PeerIncarnation]) -> Put:
    """Return the change that stores a node's identity, and the incarnations of other nodes that it has heard of."""
    fields = [
        identity.node,
        identity.names_digest,
        identity.directory_id,
        identity.boot,
        identity.nonce,
        [list(each) for each in heard],
        identity.past,
        identity.cluster_id,
        identity.replaced,
    ]
    return sealed("node", "", msgpack.packb(fields))


def _read(rows: Transactional) -> tuple[Identity | None, list[PeerIncarnation]]:
    """Return the arguments of the last `identity_row`; no identity if the row does not exist."""
    body = read_sealed(rows, "node", "")
    if body is None:
        return None, []
    fields = unpack_fields(rows, "node", "", body, lengths=_LENGTHS)
    defaults: list[Any] = [[], [], None, b""]
    fields += defaults[len(fields) - _REQUIRED_FIELDS :]
    node, names_digest, directory_id, boot, nonce, heard, past, cluster_id, replaced = fields
    try:
        if cluster_id is None:  # Format 2 has none.  All nodes derive the same one, whichever groups they run.
            cluster_id = cluster_id_of(names_digest, {})
        identity = Identity(node, names_digest, directory_id, boot, nonce, tuple(past), cluster_id, replaced)
        return identity, [PeerIncarnation(*each) for each in heard]
    except TypeError:
        raise corrupt(rows, "", "the node row has an unknown format") from None


def identify(
    rows: Transactional,
    node: str | int | None,
    *,
    cluster: bytes | None,
    bootstrap: bool,
    groups: set[str],
    stored_groups: set[str],
    entropy: Callable[[int], bytes],
) -> tuple[Identity, Sequence[PeerIncarnation]]:
    """Check that a node may open these rows.  Return its identity for this boot, and the stored incarnations of others.

    `stored_groups` are those that the rows have.  `RecordStorage` describes the other arguments, and the errors.
    """
    where = rows.where
    stored, heard = _read(rows)
    if stored_groups:
        if stored is None:
            raise Corrupt(f"{where}: the node's identity record is missing: {REPLACE}")
        if node is not None:
            node = as_known(node, [stored.node])
            if node != stored.node:
                text = f"{where} belongs to node {stored.node!r}, not {node!r}"
                raise WrongDirectory(f"{text}: start that node, or give this one a directory of its own")
        # Bootstrap may add groups to a used directory.  Without a group in common, the directory is probably another
        # cluster's.  The digest of the cluster's names covers its groups, so adding one changes it.
        adds_groups = bool(groups & stored_groups) and not groups <= stored_groups
        if bootstrap and not adds_groups:
            raise WrongDirectory(f"{where} is in use already: start without bootstrap=True")
        if cluster is not None and not bootstrap and stored.names_digest != cluster:
            text = f"{where} belongs to cluster {stored.names_digest.hex()}, not {cluster.hex()}"
            raise WrongDirectory(f"{text}: give this node a directory of its own")
        return _next_boot(stored, _draw_nonce(entropy)), heard

    # Without a group there was at most an unfinished bootstrap.  It acknowledged nothing, so it may be repeated.
    directory_id = entropy(ID_BYTES) if stored is None else stored.directory_id
    if not bootstrap or node is None:
        raise new_directory(where)
    nonce = _draw_nonce(entropy)
    identity = Identity(node, cluster or entropy(ID_BYTES), directory_id, boot=1, nonce=nonce)
    if stored is not None:  # Only its count of boots lives on.
        later = _next_boot(stored, nonce)
        identity = replace(identity, boot=later.boot, past=later.past)
    return identity, ()


def _next_boot(stored: Identity, nonce: int) -> Identity:
    past = (*stored.past, stored.nonce)[-_KEPT_NONCES:]
    return replace(stored, boot=stored.boot + 1, nonce=nonce, past=past)


def _draw_nonce(entropy: Callable[[int], bytes]) -> int:
    return int.from_bytes(entropy(_NONCE_BYTES), "little") % LIMIT
