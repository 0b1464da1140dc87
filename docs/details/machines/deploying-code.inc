### What counts as a code change

The column CODE in `raftplug status --details` shows each node's [code fingerprint](#raftplugstatemachine). Comments,
formatting, file paths and the version of raftplug do not affect it.

If CODE differs between nodes that have the same packages, compare their hosts. The processor and the C library are part
of the fingerprint if the code uses inexact floating-point functions, such as `math.exp`, `**` or NumPy. Using `Decimal`
avoids that.

The fingerprint does not cover environment variables, constructor arguments, a library's optional dependencies, or most
data files. If your results depend on one of these, set `code_version = "some text"` on the class, and change the text
whenever that input changes.

### Limits of a code change

[Deploying code](../deploying-code.md) keeps the results of writes and linearizable reads true. That does not cover
stale reads or the text of exceptions. If you change a read method or write a `migrate`, callers can still read
something different afterwards.

- **Truly random code can stop its group,** if the leader crashes before a follower has copied its state. No node can
  compute that state again, so the group continues only with `accept_changed_outcomes`, which loses that outcome.
- **Without [`digest`](../plugins/machines.md#digests), the nodes compare only a `StateMachine`'s results,** and ignore
  the order of their items. A difference that no result shows goes unnoticed, and a failover can then change the state.
  A `Replicated` class needs no `digest`.
- If a `StateMachine` has snapshots, but neither `digest` nor `stable_transitions`, a node that restarts with edited
  code does not accept the state that it gets by replaying its log. It copies another member's state, or else
  [asks for the previous code](../deploying-code.md#when-the-group-needs-other-code). It cannot recognize an edit if
  Python's version has changed too, so make those two changes separately.
- A state machine without snapshots cannot copy its state between nodes. Its new code must keep the old behavior for the
  entries that are already in the log.
- A state machine with `applied_index` does not replay the entries that it has already stored on its own disk, so their
  outcomes are not checked.
- A function that you pass to `Node.read` sees that node's local state, even while the state is waiting for a `migrate`.

### Rarer cases of code_needed

These cases add to [When the group needs other code](../deploying-code.md#when-the-group-needs-other-code):

- After a power loss, even a harmless code change can stop the group.
- If a log entry stops the replica under the old code too, first install the old code on all nodes and
  [skip that entry](../recovery.md#skip-an-entry).
- `--accept-changed-outcomes` does not work while a `migrate` is pending, so use it with code whose `version` is that of
  the stored state.

### A snapshot that does not load

If a node cannot load a snapshot that was written by different code, it usually still starts, because the group may need
its vote. It is not ready, and reports `code_needed` with the text `this code cannot load the state`. Its data is
intact.

- **If that node has the new code,** [roll it back](../deploying-code.md#roll-back), and
  [fix your change](../migrations.md).
- **If it has the old code,** the new code has stored something that the old code does not know. Complete the rollout.

In these cases, the node refuses to start instead:

- It is the group's only member.
- The state machine has `applied_index`.
- `accept_changed_outcomes` is set.
- The group has moved to a higher version than the node's code has.

Install code that can load the state. To run the node's other groups in the meantime, leave this group out of its
configuration.

### Writes without the second commit

If your code computes the same outcomes on all hosts, there are two ways to avoid
[the second commit](../deploying-code.md#the-second-commit). With either one, a difference between nodes can undo an
acknowledged call, and a call that raises `RecursionError` or `MemoryError` stops every replica.

- **Turn [`strict_outcomes`](settings.md#strict_outcomes) off on every node.** Writes still wait for their seals while
  the nodes run different code. They also wait after any graceful shutdown of a voter, until all voters are running
  again. So [remove](../membership.md#change-members) a node that will not come back, whether you shut it down or it
  failed.
- **Declare [`stable_transitions = True`](#raftplugstatemachine),** if your `StateMachine`'s outcomes change only with
  [`at.version`](#versions-of-a-statemachine), and never with the installed code. An upgrade then never
  [needs the old code](../deploying-code.md#when-the-group-needs-other-code).
