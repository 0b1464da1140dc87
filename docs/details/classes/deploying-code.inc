### The last voter before a migration

During the [rollout of a migration](../deploying-code.md#roll-out-a-migration), the last voter with the old code is the
only node that can compute the latest outcomes. So it saves its state
[before it answers a call](../internals/agreement.md#migrations). A single instance must be saved in full each time,
which can [slow down writes and reads severely](../../benchmarks/results/results.md#rolling-restart-and-edit).

Because of these saves, it is safe even to kill that voter and restart it with the new code. Calls whose outcome it had
not determined yet fail with `UpgradePending`, and a proxy retries them automatically.

The exception is a state that takes more than 2 seconds to save. The voter then logs the warning
`calls cannot wait while this state is saved`, and answers without saving first. Shut such a voter down gracefully: if
it is killed, the group may [need the old code](../deploying-code.md#when-the-group-needs-other-code).

### Periodic timers after a rollback

A periodic timer from `__init__` that stopped during a rollback starts again with the new code, if its method sets that
same timer. Otherwise the nodes warn that it `is not started again`: start it from a replicated method of each object.

### When a write takes two commits

The leader normally executes a write [before its commit](../deploying-code.md#the-second-commit). It waits for the
commit in these cases, and a note in `raftplug status` then says why:

- The group has a witness.
- A voter is shut down, has been down since the last election, or runs 0.10.0.
- Another voter has `strict_outcomes` off.
- The members run different code.
- The leader's disk space is short.
- The leader has no intact snapshot, which it needs to undo a write that is not committed.
- A hook listens for `raftplug_transition_state`.

After a slow call, the class runs in its own thread for a while. The leader then sends each write while it executes it,
so the seal follows with a second sync.

### A write that is executed but not committed

No caller can see the effect of such a write. But its method's `print` or log line may belong to a call that never takes
effect. A leader that is cut off with such a write reloads its state, and rebuilds its indexes. For a moment it reports
`group_failed`, and reads at that node wait until then, which takes up to two election timeouts and the reload.

Nor can a graceful shutdown save that write's outcome. Suppose that all links are cut with a write in flight, and all
nodes then restart with code that gives it another outcome. The group then
[asks for the old code](../deploying-code.md#when-the-group-needs-other-code), and contradicts no answer. Start the
nodes with that code until the group serves, and deploy again.
