### Celery's connection settings

Put `raftplug+` before the URL of your Redis broker or backend. These settings then work as with Redis:

| For | Settings |
|---|---|
| TLS | `rediss://`, `ssl_` options in the URL, `broker_use_ssl`, `redis_backend_use_ssl` |
| a login outside the URL | `broker_user` and `broker_password`, or `redis_username` and `redis_password` for the backend |
| an address outside the URL | `broker_port` and `broker_vhost`, or `redis_host`, `redis_port` and `redis_db` for the backend |
| rotating credentials | `?credential_provider=module.Class`, `redis_backend_credential_provider` |
| Sentinel | `sentinel://a;sentinel://b`, with the options `master_name` and `sentinel_kwargs` |
| a Unix socket | `redis+socket:///path?virtual_host=1`, or with a password `redis+socket://:PASSWORD@/path?virtual_host=1` |

`celery report` hides the passwords in these URLs, provided that your application imports `raftplug_queue.celery`.

`rediss://` verifies the server's certificate unless you add `?ssl_cert_reqs=CERT_NONE`. Connections to Sentinels use
the primary's TLS settings, unless `sentinel_kwargs` has different ones, such as `"ssl": False`.

Instead of changing the URL, you can keep a plain `redis://` URL and set
`broker_transport = "raftplug_queue.celery:Transport"`. The risk is that a program without this setting still talks to
the Redis broker.

An unknown [transport option](../celery.md#options) causes the warning `raftplug ignores these transport options`, and a
misspelled one the error `unknown transport option`.

### Publishing Celery tasks without waiting

With the transport option `"confirm": "later"`, `delay()` returns before the task is stored, as long as fewer than 1,000
tasks, or about 16 MiB, are unconfirmed. Unconfirmed tasks are sent in order, and are retried through any outage. **They
are lost if the process dies first, or if the queue refuses them.** [`confirm(app)`](#raftplug_queueceleryconfirm) waits
until they are stored.

### Publishing from a running Celery task

A running task also writes to the queue, for example to publish the next step of its chain or to store its result. So
that accepted workflows can finish, these writes get special treatment:

- They wait until an outage is over, however long it lasts. A long wait does not count towards the task's time limits.
- They are accepted while the queue is draining.
- They may [exceed the quota](limits.md#raftplug-queue), up to a higher limit.

If such a write is still refused, the running task is [buried](../celery.md#buried-tasks), unless it was acknowledged
early (without `task_acks_late`).

### Requeued tasks and idle Celery workers

A requeued task keeps its place at first. From its fifth delivery on, it returns behind the other tasks of its priority,
with a new job id. So a task that always kills its process or raises `Reject(requeue=True)` does not block its queue.

Idle workers do not poll, so `polling_interval` has no effect. To cut their idle [traffic to Redis](../redis.md#costs),
start them with `--without-heartbeat`, which hides them from monitoring tools, or raise the option `ttl`, which makes a
dead worker's tasks return later.

### Celery's result backend

To use the backend with a different broker, give it a full URL, `raftplug+redis://…`, and put the
[options](../celery.md#options) into `result_backend_transport_options`. Celery's `rpc://` backend works too, but
without chords.

- A group's `completed_count()` and `ready()` make one quorum read per unfinished task. To show progress, count the
  results of `iter_native()` instead.
- An `on_message` callback may miss a state that lasted only a moment.
- A callback of `then()` runs only once `get()` is called on that result, even under gevent, and never for a group.
- `result_failure_expires` applies to failures. `backend.expire(backend.get_key_for_task(id), seconds)` changes the
  lifetime of one stored result, and returns False if there is none.

### Celery chords

- The tasks of one chord must have different ids, or it never finishes.
- With a different broker, a chord's callback may be published more than once.
- On Celery 5.7, if a pool process dies just after storing a chord's last result, the worker sends the task
  `raftplug.finish_chord`, which publishes the callback. If that task loses its process three times, the chord fails.
- If a whole worker dies at that moment, the chord finishes only with `task_acks_late`, and without
  `worker_deduplicate_successful_tasks`.
- The results of a chord's tasks are kept for seven days, or for `result_chord_expires` if that is longer. That setting
  defaults to `result_expires`.

### Celery's temporary queues

A temporary queue is deleted when the processes that declared it end. Control, event, broadcast and `rpc://` queues are
temporary. Unless Celery sends tasks to it, so is any queue that is exclusive, or that is `auto_delete` and not durable.
In a temporary queue, `x-expires` limits how long a message may stay unread.

An exclusive or `auto_delete` queue with tasks outlives its processes until it is empty.

### Deleting unused Celery queues

A queue that is not temporary keeps its bindings until it is deleted or expires. At the
[limit on bindings](limits.md#raftplug-queue), declaring a new queue raises `QuotaExceeded`. So remove queues whose
names you will not use again:

- `raftplug queue bindings` lists the queues. `raftplug queue delete NAME` deletes one, as does kombu's `Queue.delete`.
- With `Queue(name, expires=seconds)` or `x-expires`, a queue is deleted **with its messages** once it has been unused
  for that time. A consumer, an unacknowledged message, a declaration or a `get` counts as use, but publishing does not.
  The latest declaration sets the expiry, so you can add one to an existing queue or remove it, which RabbitMQ refuses.
- A `worker_direct` queue is deleted automatically once it has been empty and unused for seven days.

Celery declares a queue when it publishes to it, which keeps the queue from expiring, or creates it again. However,
kombu caches declarations. So a queue that another connection has deleted is created again only when the publisher waits
for a message's confirmation, and learns that the message reached no queue at all. That message is then sent again.

### Stopping a kombu consumer

To stop a thread that is waiting in kombu's `drain_events`, close its connection. `drain_events` then raises
`Unavailable`. If it was called without a timeout, it also raises `Unavailable` once the channels of all its consumers
are closed.

If a signal handler raises in `drain_events`, a message on its way to your callback can stay reserved. To return it to
its queue, along with all other unacknowledged messages, close the channel or call `channel.basic_recover(True)`. With
`no_ack`, the message may already be acknowledged, and is then lost.
