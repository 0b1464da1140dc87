### If the recovery is refused or warns

The steps are those of [Lost quorum](../recovery.md#lost-quorum). [Conflicting clusters](../internals/rivals.md)
describes how long it takes to detect a conflict, and the effect of clock skew.

| What happens | Why, and what to do |
|---|---|
| `members recover` refuses because a quorum responds. | The recovery would replace a working cluster. Check that you have the right cluster: the command looks at all nodes on the configured transport and prefix, whatever their cluster's name. `--force` skips this check. |
| The command says `no quorum was seen`, and continues. | It could not check for a working cluster, because no transport is configured, the transport is down, or the key is missing. Make sure yourself that the old nodes are stopped. |
| The command lists lost entries. | The survivor's log is corrupt, and the command has kept the intact part. |
| The command warns that the node was removed. | A removed node lacks all writes since its removal, so use it only if it has the last copy of the data. The recovered node is refused while the old cluster runs. Restart the clients after such a recovery. |
| The survivor exits in step 5, with a message that refers to [conflicting clusters](../recovery.md#conflicting-clusters). | The old cluster had a leader at step 4, or has acknowledged a write since. Keep the old cluster, and let this node join it on an empty data directory, with `--auto-join`. To discard the old cluster instead, [override the refusal](../recovery.md#override-a-refusal). |
| A node exits in step 6 with `it was recovered or restored from this node's cluster`. | The node was started on its old data directory. Move that directory away. Do not use `--take-over`, which would stop the survivor. |

### How a group decides to skip an entry

A node cannot [skip an entry](../recovery.md#skip-an-entry) on its own, because another member may have executed it and
responded to the caller. The leader therefore decides for the whole group:

| State of the members, not counting witnesses | Decision |
|---|---|
| All are waiting at the marked entry. | The entry is [skipped](#raftplug-skip), and a snapshot is taken. The write's caller gets `TransitionFailed` of the kind `EntrySkipped`. |
| One has executed the entry. | The marks are removed, and every node applies the entry. Replace any member that cannot apply it. |
| One is down, or has not marked the entry. | There is no decision yet, and `raftplug status` names that member. Mark the entry there and start the member, or remove the member if it is lost. If the removed member had executed the entry, its outcome is lost, or the group reports `code_needed`. |

`raftplug log` shows the entry with the note `stopped here`. `raftplug skip` refuses to mark an entry that is not a
write, or that the node has already executed. After a reboot of its host, a node may not know whether it has executed
the entry. In that case, add `--force` if the entry kills the node's process at every startup.

A node stores its marks in the file `outcomes` of its data directory. If that file is lost or corrupted while the node
waits at an entry, the node may execute the write, and show its result until it learns of the decision. It then copies
another member's state, or stops with an error. If the state machine has `applied_index`, replace that member, since a
kill at that moment can leave the write in its state.

A member that joins later receives the snapshot, or else finds the decision in the log. If it stops at the entry before
it learns of the decision, mark the entry on that member too.
