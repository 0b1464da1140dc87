"""`raftplug skip`: marks an entry for skipping in stopped nodes' data directories, when it stops every replica."""

from __future__ import annotations

import contextlib
from pathlib import Path

import click

from raftplug.cli import options, output
from raftplug.errors import InvalidArgument


@click.command("skip")
@click.argument(
    "data_dirs",
    type=options.NamedPath(exists=True, file_okay=False, path_type=Path),
    nargs=-1,
    required=True,
    metavar="DIR...",
)
@options.group
@click.option(
    "--entry",
    "entries",
    type=click.IntRange(1),
    multiple=True,
    required=True,
    metavar="INDEX",
    help="Index of the entry, as shown in the node's error and by `raftplug log`. Repeatable.",
)
@click.option(
    "--force",
    is_flag=True,
    help="Mark the entry even if a node cannot tell whether it has executed it, such as after its host rebooted.",
)
@options.as_json
def command(data_dirs: tuple[Path, ...], group: str, entries: tuple[int, ...], force: bool, as_json: bool) -> None:
    """Turn an entry that stops every replica into a failed transition.

    DIR is the data directory of a stopped node; the command marks the entry there. Run it for every member of the group
    except witnesses, in one call or on each host, then start the nodes. They skip the entry once all of them have it
    marked; until then, `raftplug status` names the members that lack the mark. The client that proposed the entry, or
    retries it, gets TransitionFailed with the kind EntrySkipped.

    The command changes nothing if one of the given nodes has already executed the entry. If any other member has
    executed it, the nodes remove the mark and apply the entry as usual.

    \b
    Example (repeat for n2 and n3):
      raftplug skip n1 --group accounts --entry 1207
    """
    from raftplug import core
    from raftplug.replica.apply.replay import tie_to_log
    from raftplug.replica.skips import mark
    from raftplug.storage.disk import DirectoryStorage
    from raftplug.storage.filesystem import os_errors

    with contextlib.ExitStack() as stack:
        marked = []
        for number, data_dir in enumerate(data_dirs):
            storage = stack.enter_context(contextlib.closing(DirectoryStorage(data_dir, None, begin=False)))
            if number == 0:  # Pick the group once, so that an index means the same entry in every directory.
                group = options.stored_group(group, storage.groups())
            stored = storage.load(group, repair=True)
            if stored is None:
                raise InvalidArgument(f"{data_dir} has no group {group!r}: it has {', '.join(storage.groups())}")
            log, outcomes = stored.log(core), storage.outcomes()
            tie_to_log(outcomes.of(group), log, stored.repair.bound if stored.repair else 0)
            try:
                for index in entries:
                    mark(outcomes.of(group), log, index, force)
            except InvalidArgument as error:
                raise InvalidArgument(f"{data_dir}, group {group}: {error}; nothing was changed") from None
            marked.append((data_dir, storage.identity, outcomes))
        for data_dir, identity, outcomes in marked:
            with os_errors(str(data_dir), "written"):
                outcomes.store(identity.past[-1])
    nodes = [identity.node for _, identity, _ in marked]
    if as_json:
        output.emit_json({"group": group, "entries": sorted(set(entries)), "nodes": nodes})
        return
    named = ", ".join(map(str, sorted(set(entries))))
    for data_dir, identity, _ in marked:
        output.echo(f"{data_dir}: node {identity.node}, group {group}: marked entry {named}")
    output.echo("do the same for every other member, then start the nodes")
