### What a start does

| Data directory and situation | With `--bootstrap`, the node | With `--bootstrap --auto-join`, the node |
|---|---|---|
| used | restarts, and [adds missing groups](../groups.md#adding-and-removing-groups) | does the same |
| new; no cluster exists | bootstraps the cluster once a majority of `peers` are running | bootstraps it once **all** `peers` are running |
| new; no node has data, but the archive has entries of its groups | waits | waits |
| new; the node lost its volume | exits, or waits while there is no leader | replaces its old data directory |
| new; the id is not in `peers` | is refused | joins as an additional voter |
| new; a cluster with other first members serves the group, and is the node's own | is refused | joins that cluster |
| new; an unrelated cluster serves the group | is refused | is refused |
| another running node has the same id, even on a copy of this directory | is refused | is refused |
| the cluster's name or a group's state machine differs from the node's | is refused | is refused |
| used; another cluster serves the group | follows the rules for [conflicting clusters](../recovery.md#conflicting-clusters) | does the same |

A *used* data directory is one with which the node has been part of a cluster. A *new* one holds no cluster's data, or
does not exist yet. To *bootstrap* a cluster is to create it. Without `--bootstrap`, a node never does that.

A cluster is the node's *own* if it has the node's [cluster name](../membership.md#cluster-name), if one of its nodes is
in the node's `peers`, or if its nodes have the same `peers`.

After a crash, startup can pause for a few seconds while the node makes sure that no other process is using its id.

### Reset a cluster

To reset a cluster and start over on purpose, shut down all nodes gracefully before you delete their data directories,
or use another prefix. Move the archive away too.

After you wipe a cluster and start it afresh, restart all clients that stayed running. A `Client` does not switch to the
new cluster, even at the same address, and its requests fail as they do
[after a restore](../backup.md#clients-after-a-restore).

### Copies of a data directory that go unnoticed

raftplug refuses to run a copy of a data directory if the copy can hear the original node. But it cannot tell these
three cases from an ordinary restart:

- The directory was rolled back to a snapshot that was taken after the node's *most recent* start.
- The copy starts while the original node is suspended or cut off.
- The copy is old, and dates from a time when the node was the only voter.

If you want the copy to replace the original node, stop the original yourself. `--take-over` cannot stop it, because
both belong to the same cluster.

### An interrupted membership change

If a `members` command times out, the change may still happen. Check `raftplug members list`, or repeat the command.
Repeating it is safe, and completes an interrupted change. If you mistyped the new id, that id remains a
[learner](../membership.md#non-voting-nodes-read-only-replicas). Remove it with `raftplug members remove`.

If a voter is down while you remove it, it exits when it comes back, provided that it can reach one of the voters that
it knew. Learners and witnesses do not ask for votes, so no member tells them that they were removed.

### Rename a cluster or a state machine

To rename a state machine, its class or the cluster, do a rolling restart: restart the nodes one at a time, with the new
name and the setting `renamed = ["OLD=NEW"]`. Once all members run with that setting, the cluster stores the new name,
and you can remove the setting. You need it again to restore a backup from before the rename.

raftplug does not check that both names refer to the same state machine. If they do not, either the new state machine
cannot load the snapshot, or the group stops with `code_needed` at the first entry whose outcome differs. Your data is
intact: start the nodes with the old state machine, and add `renamed = ["NEW=OLD"]` if they ask for it.

A named cluster refuses nodes and clients that have a different name, and new nodes that have no name. It does serve
clients that have no name. If you pass a state machine as an object, raftplug compares the name of its class. A subclass
or base class also matches.
