### Replay past a faulty migration

If a [bad deployment](../after-a-mistake.md#a-bad-deployment) had its bug in a `migrate` method, deploy corrected code
instead of rolling back, and run that procedure's `restore` command twice:

1. Run it with the earlier version's code, and without `RAFTPLUG_ACCEPT_CHANGED_OUTCOMES`. It stops with an error when
   it reaches the migration.
2. Run it with the corrected code, and with that variable. It continues from where the first run stopped.
