### Kicking or purging many jobs

`kick`, `purge` and `delete_tube` work in steps of 900 jobs, so a call that affects more jobs is not atomic. Workers
keep running between the steps, and if the call fails, some of the jobs may already have been changed.

### Differences from beanstalkd

Besides failing without a quorum, the [beanstalkd service](../queue.md#beanstalkd) differs in these ways:

- A full queue responds with `OUT_OF_MEMORY`.
- In `stats`, the connection counts and the `cmd-*` counters cover only one node, and the `binlog-*` values are 0.
- `list-tubes` may list the tubes in a different order.
- A refused `put` does not use up a job id, and job ids jump ahead after a restore.
- A connection that sends HTTP is closed, because a web page could otherwise make a browser send commands.
- The service cannot listen on a Unix socket.
- To enter drain mode, run `raftplug queue drain` instead of sending SIGUSR1. It applies to the whole group.
