"""Whether a node restarts, founds a cluster, joins one, waits or is refused: the tables of docs/membership.md."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import Final

from raftplug._base.ids import listed, names_digest
from raftplug.errors import InvalidArgument, Unavailable
from raftplug.identity.facts import Arrival, Declared, Disk, Life, Observed, Place, Stage
from raftplug.identity.lineage import Side, is_copy, is_outlived, is_replaced, is_sibling
from raftplug.identity.observer import SKEW_MS
from raftplug.identity.rivalry import REPLACEMENTS, Ground, prevails, seniority
from raftplug.identity.verdicts import Found, Join, Refuse, Restart, Verdict, Wait
from raftplug.wire.description import other_name
from raftplug.wire.directory_record import NodeRecord, Tenure

_WATCH: Final = Wait("it waits to see which nodes are running", is_brief=True)
ID_IN_USE: Final = "node {} is running with another data directory: stop it, or give this node another id"
_COPY: Final = (
    "node {} is running, and this data directory is a copy of its own, or another one with its id: to run the node "
    "from this directory, stop the other process, then start it once with take_over=True"
)
_FORK: Final = "this data directory has worked under another prefix while its cluster went on here, so one is a copy"
_BARRED: Final = "this data directory has given way to another cluster under this prefix, and stays refused"
_DISPLACES_TWIN: Final = (Ground.ORDER, Ground.NAME, Ground.SUCCESSION, Ground.ORIGINAL)
_RECOVERED: Final = "the cluster was recovered without this node, and the recovered node has stopped"

# A node that gives way is told one of these remedies.
_TAKE_OVER: Final = "If this is the cluster that must serve here, start its nodes once with take_over=True"
_JOIN: Final = (
    "To join that cluster, move this data directory away and start the node on an empty one, with auto_join=True"
)
_GO_BACK: Final = "Start the node with the prefix= and the URL that it had before"
_RESTORE_ALIKE: Final = (
    "Both are copies of one cluster, from different backups or with different peers: "
    "move the wrong directories away, and restore the same backup with the same peers on every host"
)
_KEEP: Final = (
    "Keep this data directory: it may hold the only copy of writes, or of whole groups. Note that take_over=True "
    "stops the other cluster, and gives up that one's writes; see 'Rival clusters' in the manual"
)


def decide(disk: Disk, declared: Declared, observed: Observed) -> Verdict:
    """What a node does, at its start or while it runs."""
    observed = _without_own_past(disk, observed)
    founded = [node for node in observed.nodes if node.cluster_id]
    if disk.stage is Stage.NEW:
        return _new(declared, observed, founded)
    if disk.place is not None and (verdict := _start(disk, declared, observed)):
        return verdict
    if disk.own.cluster_id:
        return _member(disk, declared, observed)
    here = [node for node in founded if node.names == disk.own.names]
    rivals = [node for node in founded if node not in here]
    if disk.stage is Stage.BLANK and disk.place is None:
        verdict = _blank(disk, declared, observed, founded, here)
    elif any(node.id != declared.id for node in here):
        verdict = None
    elif disk.stage is Stage.USED:
        verdict = _restored(disk, declared, observed, rivals)
    elif not (declared.join or declared.auto_join):
        verdict = _if_running(observed, rivals, _served(declared, observed.having(Life.RUNNING, rivals), disk.stage))
    else:
        verdict = None
    return verdict or (_founder(disk, declared, observed, here) if disk.founders else Restart())


def _without_own_past(disk: Disk, observed: Observed) -> Observed:
    """A directory's own earlier record is no rival, also if it names the cluster from before a recovery."""
    nodes = {node: life for node, life in observed.nodes.items() if node.nonce not in disk.past}
    return replace(observed, nodes=nodes)


def _start(disk: Disk, declared: Declared, observed: Observed) -> Verdict | None:
    """The checks of an existing directory that are made only at its start."""
    if verdict := _copy(disk, declared, observed):
        return verdict
    if disk.stage is not Stage.USED:
        return None
    fellows = [node for node in observed.nodes if node.cluster_id and node.names == disk.own.names]
    fellows = [node for node in fellows if disk.own.cluster_id in (b"", node.cluster_id)]
    if disk.away and (verdict := _fork(disk.away, declared, observed, fellows)):
        return verdict
    if declared.take_over:
        return Restart(has_rivals=True)  # Even if none is seen: a refused start may have withdrawn a rival's record.
    return _newcomer(disk, declared, observed, fellows)


def _new(declared: Declared, observed: Observed, founded: Side) -> Verdict:
    verdict = _found(declared, observed, founded) or _find(declared, observed, founded)
    if not isinstance(verdict, Found | Join):
        return verdict
    there = [node for node in observed.nodes if node.names == verdict.names]
    members, twins = [node for node in there if node.cluster_id], [node for node in there if node.id == declared.id]
    misnamed = _if_running(observed, members, _misnamed(declared, members))
    return misnamed or _if_running(observed, twins, Refuse(ID_IN_USE.format(declared.id))) or verdict


def _found(declared: Declared, observed: Observed, founded: Side) -> Verdict | None:
    """The verdict on a new directory of a first voter; None if it joins instead."""
    id, peers = declared.id, declared.peers
    if not declared.bootstrap or id not in peers:
        return None
    names = names_digest(",".join(sorted(declared.groups)), peers)
    # A cluster at the same address is left to `_founder`, unless this node could elect itself.
    rivals = [node for node in founded if node.names != names or (len(peers) == 1 and node.id != id)]
    if running := observed.having(Life.RUNNING, rivals):
        members = [node for node in founded if node.names == running[0].names]
        return None if declared.auto_join else _misnamed(declared, members) or _served(declared, running, Stage.NEW)
    if observed.having(Life.UNKNOWN, rivals):
        return _WATCH
    others, first = [node for node in rivals if node.id != id], declared.peers_digest()
    silent = [node for node in others if node.names == names or node.id in peers or node.claim.peers == first]
    if silent and all(node in rivals or node.id == id for node in founded):
        return Wait(
            f"{_what(declared)} exists already on {_ids(silent)}, which does not answer: "
            "start it; to found a new cluster, use another prefix=, or wait until its record has expired"
        )
    return Found(names)


def _find(declared: Declared, observed: Observed, founded: Side) -> Verdict:
    """Join the one cluster that serves the groups."""
    nodes = founded or list(observed.nodes)
    if len(found := {node.names for node in nodes}) > 1:
        if observed.having(Life.UNKNOWN, nodes):
            return _WATCH
        found = {node.names for node in observed.having(Life.RUNNING, nodes)} or found
    if len(found) > 1:
        return Refuse(f"{_what(declared)} is served by two clusters: give one of them another prefix=", InvalidArgument)
    if found or observed.missing is Life.UNKNOWN:
        return Join(found.pop()) if found else _WATCH
    text = observed.other_key or (
        f"no node of {_what(declared)} was found to join: is one running, with this prefix= and group=?"
    )
    return Wait(text) if declared.auto_join and not observed.other_key else Refuse(text, Unavailable)


def _copy(disk: Disk, declared: Declared, observed: Observed) -> Verdict | None:
    """Refuse a start beside another process with this id.  A restart in place waits for nothing."""
    twins = [node for node in observed.nodes if (node.names, node.id) == (disk.own.names, disk.own.id)]
    for theirs in _rivals(disk.own, observed) if disk.own.cluster_id else ():
        # A recovered copy has this node's id.  If that rival must give way, it is no reason to refuse this node.
        if declared.take_over or prevails([disk.own], theirs) in _DISPLACES_TWIN:
            twins = [node for node in twins if node not in theirs]
    if disk.place is Place.MOVED_IN_USE and not twins and observed.missing is Life.UNKNOWN:
        return _WATCH
    is_home = disk.place is Place.SAME and disk.arrival is Arrival.HOME and not (twins and is_copy([disk.own], twins))
    return _if_running(observed, twins, Refuse(_COPY.format(disk.own.id), lasts=not is_home))


def _blank(disk: Disk, declared: Declared, observed: Observed, founded: Side, here: Side) -> Verdict | None:
    """A running node without entries follows the cluster that appears."""
    is_running = observed.having(Life.RUNNING, here or founded)
    if (refusal := _misnamed(declared, here or founded)) and (is_running or here):
        return refusal if is_running else Wait(refusal.reason, is_brief=True)
    if is_running and not here:
        return _new(declared, observed, founded) if disk.may_move else Wait(f"it exists already on {_ids(founded)}")
    joins = declared.auto_join or declared.join  # An earlier start with `bootstrap` may have made the directory.
    return Join(disk.own.names) if joins and disk.founders and observed.founded else None


def _founder(disk: Disk, declared: Declared, observed: Observed, here: Side) -> Verdict:
    """A first voter with an empty log cannot tell a first start from a lost volume."""
    if ids := {*observed.founded, *(node.id for node in here)} - {declared.id}:
        return Wait(f"its data directory is new, and the cluster exists already on {listed(map(str, ids))}")
    if declared.auto_join and (absent := set(disk.founders) - {declared.id, *observed.heard}):
        if unlike := [node for node in observed.nodes if node.id in absent and node.names != disk.own.names]:
            return Wait(f"it waits for {_ids(unlike)}, which was started with other peers or groups, or from a backup")
        return Wait(f"it waits for {listed(map(str, absent))}, which may hold the cluster's data")
    return Found(disk.own.names)


def _member(disk: Disk, declared: Declared, observed: Observed) -> Verdict:
    """Compare the node's cluster with each other one."""
    own, has_rivals = disk.own, False
    unfounded = [node for node in observed.nodes if not node.cluster_id and is_copy([node], [own])]
    waits = disk.place is not None and bool(observed.having(Life.UNKNOWN, unfounded))  # It may serve already.
    fellows = [node for node in observed.nodes if node.cluster_id == own.cluster_id and node.id != own.id]
    for theirs in _rivals(own, observed):
        running, ground = observed.having(Life.RUNNING, theirs), prevails(theirs, [own, *fellows])
        if ground and (running or _is_proven(disk, observed, theirs, ground)):
            if declared.auto_join and disk.may_move and own.claim.is_empty and not _misnamed(declared, theirs):
                return Join(theirs[0].names)
            text = f"the cluster of {_ids(theirs)} claims {_what(declared)}: {ground}"
            return _give_way(text, _remedy(own, theirs, ground), lasts=ground not in (Ground.DATA, Ground.GROWTH))
        if observed.having(Life.SILENT, theirs) == theirs:
            continue
        ours = [own, *observed.having(Life.RUNNING, fellows)]
        if not running and own.replaces and disk.place is not None and not declared.take_over:
            waits = True  # Their next records may show that they went on, and clients would follow this node's.
        elif prevails([own, *fellows], theirs) or (running and seniority(ours) < seniority(running)):
            has_rivals = True
        elif running and not observed.having(Life.UNKNOWN, fellows):
            return _served(declared, running, disk.stage, is_copy([own], theirs), _remedy(own, theirs))
        else:
            waits = True
    if is_replaced([own, *fellows], observed.recovered, observed.wall_ms):
        return _give_way(_RECOVERED, f"Start that node. {_JOIN}")
    return _WATCH if waits else Restart(has_rivals)


def _rivals(own: NodeRecord, observed: Observed) -> list[Side]:
    """The other clusters.  One that takes over counts before its first election, so that the two never both serve."""
    sides: dict[bytes, list[NodeRecord]] = {}
    for node in observed.nodes:
        if node.cluster_id != own.cluster_id and (
            node.cluster_id or (node.tenure.taken_ms and node.names != own.names)
        ):
            sides.setdefault(node.cluster_id or node.names, []).append(node)
    return [sides[id] for id in sorted(sides)]


def _is_proven(disk: Disk, observed: Observed, theirs: Side, ground: Ground) -> bool:
    """Whether records suffice that were not seen renewed.  One that is not recent may be of another clock."""
    if ground is Ground.DESCENT:
        age_ms = observed.wall_ms - max(node.when_ms for node in theirs)
        return age_ms > -SKEW_MS and (age_ms < SKEW_MS or not observed.having(Life.UNKNOWN, theirs))
    return disk.place is not None and ground in (Ground.NAME, Ground.ORIGINAL) and is_outlived([disk.own], theirs)


def _fork(away: Tenure, declared: Declared, observed: Observed, fellows: Side) -> Verdict | None:
    """Refuse a directory whose cluster has had a leader here and under another prefix at the same time.

    Two quorums of the same directories would share a node.  So unless a node has come back from there, the directories
    were copied, and their logs have diverged.  After a mere slip, the nodes that stayed behind have had no leader.
    """
    if any(node.tenure.arrived_ms > max(0, away.arrived_ms - SKEW_MS) for node in fellows):
        return None
    elected_ms = min(away.resumed_ms, away.led_ms)
    stayed = [node for node in fellows if node.id not in observed.stalled]
    led = [node for node in stayed if node.claim.is_led]
    # A node that is left behind believes in its leader for a few seconds, and its clock may differ.
    went_on = [node for node in stayed if node.tenure.led_ms > elected_ms + (0 if node in led else SKEW_MS)]
    if (led or went_on) and observed.missing is Life.UNKNOWN:
        return _WATCH
    if observed.having(Life.RUNNING, led) or (went_on and not declared.take_over):
        return _give_way(_FORK, _GO_BACK)
    return None


def _newcomer(disk: Disk, declared: Declared, observed: Observed, fellows: Side) -> Verdict | None:
    """Refuse a used directory that comes to a prefix that is not free, or was refused here."""
    others = [node for node in observed.nodes if node.cluster_id and node not in fellows]
    if disk.arrival is Arrival.MOVED and others and (disk.is_barred or not fellows):
        text = f"a running or killed cluster, with node {_ids(others)}, already serves {_what(declared)}"
        return _give_way(f"this data directory last ran under another prefix or Redis, and here {text}", _GO_BACK)
    led = [node for node in fellows if node.claim.is_led and node.id != disk.own.id]
    if disk.is_barred and not observed.having(Life.RUNNING, led):
        return _WATCH if observed.having(Life.UNKNOWN, led) else _give_way(_BARRED, _TAKE_OVER)
    return None


def _restored(disk: Disk, declared: Declared, observed: Observed, rivals: Side) -> Verdict | None:
    """A directory with entries, whose cluster has had no election yet."""
    own, remedy = disk.own, _remedy(disk.own, rivals)
    if own.tenure.taken_ms > max((node.tenure.taken_ms for node in rivals), default=0):
        return Restart(has_rivals=observed.having(Life.SILENT, rivals) != rivals)
    if outlived := [node for node in rivals if is_outlived([own], [node])]:
        return _give_way(f"the cluster of {_ids(outlived)} claims {_what(declared)}: {Ground.ORIGINAL}", remedy)
    running = observed.having(Life.RUNNING, rivals)
    return _if_running(observed, rivals, _served(declared, running, disk.stage, bool(own.replaces), remedy))


def _remedy(own: NodeRecord, theirs: Side, ground: Ground | None = None) -> str:
    """What the operator of a node that gives way most likely needs."""
    if any(is_sibling(own, node) for node in theirs):
        return _RESTORE_ALIKE
    return _JOIN if ground in REPLACEMENTS else _TAKE_OVER


def _give_way(reason: str, remedy: str, lasts: bool = True) -> Refuse:
    return Refuse(f"{reason}. {remedy}. {_KEEP}", lasts=lasts)


def _if_running(observed: Observed, nodes: Side, refusal: Refuse | None) -> Verdict | None:
    if refusal is None or observed.having(Life.RUNNING, nodes):
        return refusal
    return _WATCH if observed.having(Life.UNKNOWN, nodes) else None


def _misnamed(declared: Declared, members: Side) -> Refuse | None:
    names = {name for node in members for name in node.cluster_names}
    if not members or declared.name in (names or {""}):
        return None
    return Refuse(other_name(next(iter(declared.groups)), names, declared.name))


def _served(declared: Declared, nodes: Side, stage: Stage, lasts: bool = False, remedy: str = _TAKE_OVER) -> Refuse:
    text = f"a running cluster, with node {_ids(nodes)}, already serves {_what(declared)}"
    if stage is Stage.USED:
        return _give_way(text, remedy, lasts)
    return Refuse(f"{text}: to join it, start with auto_join=True; to run a second cluster, use another prefix=")


def _what(declared: Declared) -> str:
    groups = declared.groups
    return f"group {next(iter(groups))!r}" if len(groups) == 1 else f"one of the groups {listed(groups)}"


def _ids(nodes: Iterable[NodeRecord]) -> str:
    return listed({str(node.id) for node in nodes})
