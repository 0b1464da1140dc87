### Durations and renewal of locks

TTLs and timeouts are seconds, a `timedelta`, or a string such as `"500ms"` or `"5m"`. The client renews a lock until
you release it or close the client. With `renew=False`, the expiry of a lock is logged only inside `with` or
`keep_running`. Releasing a lock that has expired or was broken does not affect its next holder. A forked child never
releases its parent's locks.

### Taking several locks at once

To get all of several locks or none, enter them one by one in a `contextlib.ExitStack`, each with a `timeout`: if one
raises `NotAcquired`, the stack releases those that you already hold. Always take them in the same order, such as sorted
by name, to avoid deadlocks.

### One lock object in several threads or tasks

Each successful `acquire` is an *acquisition*, with its own token. It belongs to the thread or task that called
`acquire`, and to the tasks that it creates afterwards, so threads or tasks may share one `Lock` object. The same holds
for semaphores, double barriers and locking queues.

A task's `asyncio.to_thread` calls count as the task, but `run_in_executor` calls and the callbacks of `lost` do not. If
a task calls `acquire()` through `asyncio.wait_for`, `gather`, `shield` or `create_task`, the lock belongs to the
calling task.

Other callers get a token only from an object that has been used for one acquisition. If a reused object is held, its
`token`, `lost` and `extend()` raise `NotHeld` for them. So does `is_held()`, unless the caller has called `acquire`
before: then it returns False. Any thread or task may call [`release()`](#lockrelease), except on an `RLock`.

To work under a lock in another thread, or to acquire with `asyncio.to_thread`, create a new object for each job, or
pass the token to the job. If a thread pool rejects or cancels the job, release the lock yourself.

```python
import threading


def start_import(client, write):
    lock = Lock(client, "import")

    def job():
        try:
            write(lock.token)
        finally:
            lock.release()

    if lock.acquire(blocking=False):
        threading.Thread(target=job).start()
```

A new object for each job avoids all of these limits:

| Case | Result |
|---|---|
| A caller acquires again, such as a pool thread for another job. | It gets its own newest token, and releases that acquisition first. |
| A job calls `release()` twice. | The second call can end another job's acquisition, as in `threading`. |
| Another thread releases a slot of a `Semaphore`. | The oldest slot ends, even if its job still runs. Slots of `with` blocks end last. |
| A caller's `acquire` has failed. | Until it acquires again, neither it nor its new tasks can release for others. The exception is an object's first acquisition, if that began after the failure. |
| A caller has released its own acquisition, and found it lost. | It cannot release the other acquisitions that were open at that moment. |
| A task holds one acquisition, and prefetches another in a background task. | The tasks that it creates before the grant get `NotHeld`. Tasks and threads that those start may get the new token. Once two items of a queue are granted, `consume()` raises `InvalidArgument`. |
| A thread or task calls `consume()` for an item that another got. | It raises `NotHeld` from the object's second item on. |

### Resigning while a job runs

While `keep_running` has a job, [`resign()`](#electionresign) makes `is_leader()` False, but the term ends only when the
job has returned. So the next leader's job does not overlap it.

Closing the client does not release a running job's term either. After `resign()`, or with `release_on_close`, `close`
waits up to 3 s for a job in another thread, and releases the term if the job returns. The end of an `async with Client`
block does the same for a job in a task. In every other case, the term expires after the TTL.

A process's threads may share one `Election` object. All of them see its current state, but only one may call `campaign`
at a time. To end the loop over `observe`, call the iterator's `close()` from any thread. An `Election` and a `Lock` of
the same name do not exclude each other.

### Leases with the same holder

The `holder` of a `Lock` is only a label, but all [`Lease`](#raftplug_primitiveslease) objects with the same name and
`holder` share one lease.

If one object releases or shortens the lease, `is_held()` reflects that for the other objects in its process, but not in
other processes. With the default holder, `release()` of an expired object leaves alone a lease that another object has
obtained since.

### Primitives during an outage

| Call | While the cluster is unreachable |
|---|---|
| `acquire`, and other calls that wait | Retries until its timeout. It then raises a `ClusterError`, or returns False or None if it was already in the queue. |
| `release`, `extend` | Gives up after one TTL. |
| `observe` | Raises `Unavailable` within about 20 s. Iterate again to resume. |
| any other | Raises a `ClusterError` after the constructor's `timeout`, by default 10 s. |

A waiting call ends at most 0.5 s after its timeout, with two exceptions. A call with `timeout=0` may take 2 s, so that
it survives a failover. A `Queue.get` that was already granted an item waits until the outage ends, since giving up
could lose the item.

### Interrupted calls of primitives

An object stays usable after Ctrl-C, another exception from a signal handler, or the cancellation of a task.

| Interrupted call | Result |
|---|---|
| `acquire` | The request is withdrawn. Cancelling `asyncio.to_thread(lock.acquire)` does not stop its thread, which may still get the lock. |
| `release` | It is completed in the background. |
| `Queue.get` | The item is put back in the background, even after an outage. It can be lost if the client closes or dies first. Use a `LockingQueue` where that matters. |
| any other write | It is executed once or not at all. |

### How lock run ends a job

If `lock run` is cut off, stopped or killed, a supervisor process ends the job's process group before the lock can
expire. It sends SIGTERM, and then SIGKILL after a tenth of the TTL, at most 5 s. A process escapes this if it leaves
the process group (`setsid`, or `timeout` without `--foreground` inside a script), or if the supervisor gets SIGKILL
too. The job can open `/dev/tty` only if stdin and stdout are the terminal.

### tooz

With the extra `tooz`, programs that use [tooz](https://docs.openstack.org/tooz) only need a different URL:

```python
from tooz.coordination import get_coordinator

url = "raftplug+redis://localhost:6379?group=primitives"
coordinator = get_coordinator(url, b"host-1")
coordinator.start(start_heart=True)
with coordinator.get_lock(b"report"):
    write("the report")
coordinator.stop()
```

The URL is `raftplug+` followed by a Redis URL. Its options are `group`, `prefix` and `timeout` (30 s), after which a
request fails and a member without heartbeats expires. Locks need no heartbeats: they last until they are released, the
coordinator stops, or `timeout` after the process dies. Names and ids must be UTF-8 text. Any thread may release a lock,
as with [`Lock.release`](#lockrelease).

### Comparison with other locks

| | raftplug-primitives | kazoo 2.11 | etcd3 0.12 | PySyncObj 0.3 | redis-py 8 |
|---|---|---|---|---|---|
| needs | nodes in Python, and a Redis or [TCP](../tcp.md) | ZooKeeper | etcd | nodes in Python | a Redis |
| a lock survives the loss of one machine | yes | yes | yes | yes | no: a replica can lack it |
| fencing token | yes | no | no | no | no |
| loss is detected locally | yes | by a session listener | no | by its wall clock | no |
| renewed while the process lives | yes | yes | no: `refresh()` | yes | no: `extend()` |
| first come, first served | yes | yes | no | no: `tryAcquire` does not wait | no: polls every 0.1 s |
| for asyncio | yes | no | no | no | yes |
