### How a command finds its group

Without `--group`, a command uses the group `default`. If the cluster has no such group, or that group runs the wrong
state machine for the command, the command looks for groups that fit. If exactly one fits, the command uses it, and
prints its name on standard error.

| Command | Groups that fit |
|---|---|
| a plugin's command, such as `kv`, `lock` or `sql` | groups that run one of that plugin's state machines |
| `objects` | groups that run a `Replicated` class |
| `propose` or `read` with a method call | groups whose class has that method, and groups that run a `StateMachine` of your own |
| any other | all groups |

Groups that are down are counted too, so an outage does not redirect a command. A command keeps using `default` unless
it is certain to fail there. raftplug cannot know that for a third-party plugin's command, so such a command always uses
`default` if that group exists.

### A removed group

To bring the removed group `flags` back, run `raftplug groups add flags`, put its line back into the configuration, and
restart the nodes. If volumes were replaced while the group was not running, it may have
[lost its quorum](../recovery.md#lost-quorum) when it comes back.

A group name that has existed is never bootstrapped again, so use a new name to start with an empty group. To free the
disk space of a removed group, restore the cluster from a backup without that group.

### A new group that waits for approval

To ensure that no group is bootstrapped twice, one of the existing groups must approve each new group. If the approving
group has no majority, new groups wait, and `group_waiting` names the group that you need to start.

If the approving group is gone for good, run `raftplug groups remove NAME --force` for it twice, or once if you have
already removed it. First make sure that it is not running anywhere. If it is only cut off by a network partition, both
sides could bootstrap a group with the same name.

### Recover groups that ran on different nodes

A [recovery](../recovery.md#lost-quorum) turns one data directory into a new cluster, so groups that ran only on other
nodes are left out. To list those groups, run `members recover` on a stopped node; it names them even without
`--unsafe`.

To keep all groups, back them up and restore them together instead. In this example, group `a` has lost its quorum, and
group `b` still has one:

1. Stop the writers, and start all surviving nodes.
2. Back up each group: `raftplug backup a.backup --group a --stale` and `raftplug backup b.backup --group b`.
3. [Restore](../backup.md#restore) all files on each new node: `raftplug restore a.backup b.backup --id n1`. Every node
   then runs every group. Move the groups where you want them with `members replace --group`.
4. Keep the old directories until you have checked each group's data.

If you have already recovered a node, back up that node's groups from it. Then start the nodes of the other groups under
a different prefix, such as `raftplug:old`, back up their groups there, and continue with step 3.
