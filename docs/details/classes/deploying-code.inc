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
