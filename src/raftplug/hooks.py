"""The hooks: the functions that a plugin can implement.

A plugin is a module or object named by an entry point of the group "raftplug".  It has functions with these names,
marked with `hookimpl`, and may omit arguments that it does not need.  docs/plugins/ has an example of each.

Threads: the four hooks that return something are called in any thread, and once.  The others report events; a node
calls them in one thread for each plugin, in order, so they may take their time.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

import pluggy

from raftplug._machine.state_machine import TransitionState

if TYPE_CHECKING:
    import click

PROJECT: Final = "raftplug"
"""The pluggy project, and the entry-point group."""

hookspec = pluggy.HookspecMarker(PROJECT)
hookimpl = pluggy.HookimplMarker(PROJECT)


@hookspec
def raftplug_state_machines() -> Mapping[str, Callable[..., Any]]:  # type: ignore[empty-body]
    """Name state machines: `{"kv": KV}`.

    Returns:
        A factory for each name (a class, for example), called once for each replica.  It gets `node_id`, `group`,
        `directory` and `options` if it has such parameters without defaults; then the node also calls the machine's
        `close`.  A name has 1 to 64 letters, digits, dots, underscores or dashes.  An attribute `path_options` names
        the options that are paths, and `check_options(options)` validates them for `raftplug config check`.
        `check_snapshot(pieces)` gets a backup's streamed state from `raftplug verify`, and may raise `StateDamaged`.
    """


@hookspec
def raftplug_clusters() -> Mapping[str, Callable[..., Any]]:  # type: ignore[empty-body]
    """Name transports by URL scheme: `{"nats": NatsCluster}`.

    Returns:
        A factory of a Cluster for each scheme, called as `factory(url, own_id=…, cluster=…, prefix=…, settings=…)`:
        the id of this node or client, 16 bytes that identify the cluster, the prefix of all names on the server, and
        the `raftplug.Settings`; accept `**options` too, for later versions.  An attribute `path_options` names
        the URL's options that are paths, and `check_url(url, prefix=…, has_key=…)` is for `raftplug config check`.
    """


@hookspec
def raftplug_services() -> Mapping[str, Callable[[Any, str, str], Awaitable[object]]]:  # type: ignore[empty-body]
    """Name services by URL scheme: `{"beanstalkd": serve}`.

    Returns:
        An async function for each scheme, called as `serve(node, group, url)`: the running `raftplug.Node`, the name of
        the group to serve, and the URL as given.  It serves until it is cancelled; see `raftplug.node.services`.
        If it has an attribute `check`, `Node` first calls `check(url)`, which raises InvalidArgument for a bad URL.
        An attribute `machines` lists the names and classes of the state machines that it serves, to choose its group.
        An async `standby(node, group, url, reason)` answers health checks during `Node.standby`.
        An attribute `path_options` names the URL's options that are paths.
    """


@hookspec
def raftplug_commands() -> Sequence[click.Command]:  # type: ignore[empty-body]
    """Add commands to the command line: `[export]`.

    Returns:
        click commands.  One with the name of a built-in command is ignored, except that `objects` replaces it.
    """


@hookspec
def raftplug_leader_changed(group: str, node: int | str, leader: int | str | None, term: int) -> None:
    """Observe that a replica sees another leader.

    Args:
        group: name of the group.
        node: id of the node whose replica sees it.
        leader: id of the leader; None while there is none.
        term: the replica's term.
    """


@hookspec
def raftplug_configuration_changed(group: str, node: int | str, configuration: Any) -> None:
    """Observe that a replica uses another configuration.

    Args:
        group: name of the group.
        node: id of the node.
        configuration: five lists of ids: voters, outgoing voters (during a change), learners, learners that become
            voters, and the witnesses among all of them.
    """


@hookspec
def raftplug_snapshot(group: str, node: int | str, index: int, kind: str) -> None:
    """Observe a snapshot.

    Args:
        group: name of the group.
        node: id of the node.
        index: index of the last entry in it.
        kind: "made" of the node's own state, "installed" from the leader, or "refused": the snapshot fetched from the
            leader had another digest, and is fetched again.
    """


@hookspec
def raftplug_transition_state(group: str, node: int | str, transition_id: Any, state: TransitionState) -> None:
    """Observe the progress of every transition.

    Args:
        group: name of the group.
        node: id of the node.
        transition_id: from the machine's `get_id`, else the pair (term, index).
        state: `TransitionState.Queued`, `.Committed`, `.Applied` or `.Abandoned(reason)`.
    """


@hookspec
def raftplug_slow_apply(group: str, node: int | str, index: int, took_ms: int) -> None:
    """Observe that a state machine was slow, and has moved to a thread of its own.

    Args:
        group: name of the group.
        node: id of the node.
        index: index of the last entry that was applied.
        took_ms: how long one call took, or one run of calls that were timed together, in milliseconds.
    """


@hookspec
def raftplug_diverged(group: str, node: int | str, replica: int | str, index: int, digest: str, expected: str) -> None:
    """Observe that a replica's state differs from the others' (see `Settings.digest_entries`).

    Args:
        group: name of the group.
        node: id of the node that noticed: the leader, or the replica itself.
        replica: id of the node whose replica has diverged.
        index: index of the entry after which the digests were taken.
        digest: that of the replica, in hexadecimal digits.
        expected: that of the others.
    """


@hookspec
def raftplug_lost_entries(group: str, node: int | str, replica: int | str, acknowledged: int) -> None:
    """Observe that a replica has lost entries that it had acknowledged: its disk is damaged or older.

    Its node stops, and needs a new data directory: see `raftplug members replace`.

    Args:
        group: name of the group.
        node: id of the node that noticed: the leader.
        replica: id of the node whose disk lost entries.
        acknowledged: index of the last entry that it had acknowledged to this leader.
    """


@hookspec
def raftplug_repair(group: str, node: int | str, index: int, acknowledged: int, done: bool) -> None:
    """Observe that a replica whose log is damaged gets the missing entries from the leader, and that it has them again.

    Args:
        group: name of the group.
        node: id of the node.
        index: index of the last entry in its log.
        acknowledged: index of the last entry that it had acknowledged before the damage.
        done: whether the repair is over; until then the replica cannot lead, and votes only for a candidate whose log
            has all that it had acknowledged.
    """


@hookspec
def raftplug_peer(node: int | str, peer: int | str, reachable: bool) -> None:
    """Observe that another node was silent for an election timeout, or sends again.

    Args:
        node: id of the node that noticed.
        peer: id of the other node.
        reachable: whether frames of the other node arrive now.
    """


@hookspec
def raftplug_peer_state(node: int | str, peer: int | str, state: str) -> None:
    """Observe that the failure detector has changed its verdict on another node.  The verdict may be wrong.

    Args:
        node: id of the node that noticed.
        peer: id of the other node.
        state: "suspect": this node misses it; "dead": the others miss it too; "alive": some node hears it again.
    """


@hookspec
def raftplug_group_failed(group: str, node: int | str, error: str, resumes: bool) -> None:
    """Observe that a replica has stopped because its state machine failed, while its node goes on.

    Args:
        group: name of the group.
        node: id of the node.
        error: the cause.
        resumes: whether the replica resumes by itself once its disk has space; otherwise the node needs a restart.
    """


@hookspec
def raftplug_stopped(node: int | str, error: str) -> None:
    """Observe that a node stops by itself: its disk failed, another process took its files, it was removed.

    Args:
        node: id of the node.
        error: the class and the text of the error, as `Node.failure` has it.
    """
