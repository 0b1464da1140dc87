"""The check that keeps `raftplug members recover` from replacing a cluster that still works."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final

import click

from raftplug.base.ids import listed
from raftplug.cli import options, output
from raftplug.cli.many_groups import ManyGroups
from raftplug.errors import InvalidArgument, RaftplugError
from raftplug.wire.cluster_key import read_key_file
from raftplug.wire.description import NAME_VARIABLE

_TIMEOUT_S: Final = 3.0  # Applies to discovering the nodes, and to each group that is queried.
_MAX_ASKED: Final = 4
_REFUSAL: Final = (
    "nothing was changed: group {group!r} still has a quorum ({nodes} answered), and a recovery would replace it and "
    "lose its newer writes. Start this node as usual; if its data directory is damaged, let it join with an empty one. "
    "To recover anyway, stop those nodes first, or pass --force"
)


def transport_options(function: Callable[..., None]) -> Callable[..., None]:
    """Add the options that say where to look for running members: --redis, --prefix and --key-file.

    They are plain click options, not `options.configured`, which fails if a configured secret cannot be read.  A secret
    that was lost along with the other hosts must not prevent a recovery.
    """
    default = "Default: as configured for the node."
    url = click.option(
        "--redis", "--url", "redis", metavar="URL", multiple=True, help=f"Where to look for running members. {default}"
    )
    prefix = click.option("--prefix", metavar="TEXT", help=f"Prefix of raftplug's keys in Redis. {default}")
    return url(prefix(click.option("--key-file", metavar="FILE", help=f"File with the key. {default}")(function)))


def refuse_beside(groups: Sequence[str], **given: Any) -> None:
    """Raise InvalidArgument if any of `groups` still has a quorum.  `given` holds the values of `transport_options`."""
    from raftplug.client.status.merge import has_quorum

    config, living = options.configuration(), None
    try:
        url, prefix, key = (
            given[name] or (config.get(name) if config.has(name) else None) for name in ("redis", "prefix", "key_file")
        )
        if not url:
            raise InvalidArgument(
                "cannot look for running members, because no transport is configured; specify one with --redis"
            )
        # Search clusters of every name.  The configured name may differ from the one in the data directory, and would
        # then hide the cluster that is being recovered.
        with options._exported(NAME_VARIABLE, ""):
            cluster = ManyGroups(
                [*url], "raftplug" if prefix is None else prefix, key and read_key_file(key), _TIMEOUT_S
            )
            living = next(filter(has_quorum, _statuses(cluster, groups) if groups else ()), None)
    except RaftplugError as error:
        output.note(f"no quorum was seen, but the check for a running cluster could not be completed: {error}")
    if living:
        nodes = listed(str(node["id"]) for node in living["nodes"] if node["role"])
        raise InvalidArgument(_REFUSAL.format(group=living["group"], nodes=nodes))


def _statuses(cluster: ManyGroups, groups: Sequence[str]) -> Iterator[dict[str, Any]]:
    """Yield the status of one group per distinct set of nodes, as reported by each cluster that serves the group."""
    from raftplug.client.status.rivals import Survey

    placement = cluster.placement(groups[0])
    founded = [group for group in groups if any(node.cluster_id for node in placement.get(group, {}).values())]
    unlike = {frozenset(placement[group]): group for group in reversed(founded)}
    for group in [*unlike.values()][-_MAX_ASKED:]:
        with cluster.connect(group) as client:
            try:
                yield client.status(_TIMEOUT_S)
            except RaftplugError as error:  # For example, because two clusters serve the group.
                output.note(f"group {group!r} could not be asked: {error}")
            yield from Survey(client, cluster.url, cluster.prefix, cluster.key).contenders(group, _TIMEOUT_S).values()
