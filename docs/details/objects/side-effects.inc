### Attempts and kept messages

- Workers enforce `attempts`: a message whose last lease has expired is kept only when a worker next receives it, and
  only if it has used up that worker's `attempts`.
- A message that was delivered before comes alone, so one that crashes its worker costs the others in its first batch
  only one attempt. That is why batches need at least two `attempts`.
- A retried message counts as new, so it may come in a batch.
- Kept messages and those that wait in a lane count against `history_bytes`, and remain even if their object is deleted.
  The metric `raftplug_machine_outbox_failed_messages` counts the kept ones.

To test a worker, pass the result of `raftplug.testing.objects` to `raftplug.outbox`, and let leases expire with
`raftplug.testing.advance`.

### Handlers that emit messages

A worker often handles a message by making a call that emits more messages. If a full outbox rejected that call, the
outbox could never drain. So a handler's calls may exceed both `history_bytes` and `max_state_bytes` by a
[reserve](limits.md#outbox-and-idempotency-keys). When the outbox is well over its limit, their messages are
also delivered first, unless they wait in a lane, and a batch has only one message.

A call counts as a handler's call in either of these cases:

- Its idempotency key contains the message's id. If you are close to `max_state_bytes`, give such keys a short `ttl`.
- It comes from the thread or task that received the message, and that has not yet called `ack` or `fail` for it, or
  received other messages.

### Overdue timers and writes

A write runs its object's due timers first. If more than 1,000 are due, the write fails with a `TransitionFailed` of the
kind `TimersOverdue`, and a proxy sends it again until its timeout. An object that never catches up gets only a share of
the time, so other objects are not held up.

A write does not wait for a timer that has [failed](../side-effects.md#timers-that-fail), or for one that keeps setting
itself with `logged.call_at` for the same past time. Such a timer also holds up the object's later timers, so use
`logged.call_later` to try something again.

A timer waits if it lacks room. The metric `raftplug_machine_objects_waiting_for_room` counts such objects.

- A timer that emits waits [while the outbox is crowded](limits.md#outbox-and-idempotency-keys), and so do its object's
  later timers.
- A timer that exceeds `max_state_bytes` by more than `history_bytes` is tried again every ten seconds, and before each
  write to its object. Until it fits, such a write raises `QuotaExceeded` unless it frees space.

A timer that raises `QuotaExceeded` itself does not become a failed timer, but is tried again after ten seconds. The
metric `raftplug_machine_failed_timers_kept` counts the failed ones.

### Old messages and cached results after a code change

`migrate` does not convert the messages in the outbox, or the results that are cached for idempotency keys. So such a
value may have been stored by older code than the code that receives it:

| since the value was stored, you have | the receiver gets |
|---|---|
| added a field | the default that the field had when you added it |
| renamed a field or a class | a `types.SimpleNamespace` with the original fields |
| renamed an Enum member | the member's old name |

To receive the renamed class or Enum member instead,
[keep its stored name](classes.md#changes-to-types-fields-and-timers).

A worker may also run older code than the nodes. If a message needs a class or an Enum member that the nodes have but
the worker lacks, reading `message.body` raises an exception. Do not acknowledge that message. When its lease expires,
it is delivered again, so a worker with the newer code can handle it.
