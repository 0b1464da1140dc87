### Which errors mean that a call was executed

| [`was_executed`](#raftplugwas_executed) | usual errors |
|---|---|
| `False` | `Unavailable`, `NotLeader`, `Overloaded`, `QuotaExceeded`, `IdempotencyConflict`, `NameAlreadyClaimed`, `ReadOnlyState`, invalid input, `TransitionFailed` of the kind `EntrySkipped`, `TimersOverdue` or `UpgradePending` |
| `True` | any other `TransitionFailed`, your class's own exceptions, a result that is too large or cannot be decoded |
| `None` | `OutcomeUnknown`, `Unconfirmed`, exceptions that are not from raftplug |

`was_executed` describes only the call that raised the error. An earlier call with the same idempotency key or sequence
number may have been executed, even if the result is `False`.

You can copy or pickle an error without changing the result. But if pickling a wrapper exception drops its cause, the
result becomes `None`.

### Exactly-once writes across restarts

To retry a write safely even after your process has restarted, give the session a name, and number the writes yourself:

```python
with raftplug.Client("redis://localhost:6379", session="importer") as client:
    client.propose({"op": "put", "key": b"a", "value": b"1"}, sequence=1)
```

If you pass the same `sequence` again, the write is not executed a second time, however much later that is. `propose`
returns the stored result, or `None` if the session has [released or trimmed it](limits.md#sessions). If the
group has evicted the result to make room, `propose` raises `ResultEvicted`. Sequence numbers should increase, and may
have gaps.

A group keeps each name until you remove it. When a session's writes will never be retried, call
[`remove_session`](#clientremove_session), or run [`raftplug sessions remove`](commands.md#raftplug-sessions-remove).

Two processes with one session name would suppress each other's writes. So in a forked child, such a client raises
`InvalidArgument`: `this Client belongs to the process that this one was forked from`.

### When the client connects

A client [normally connects on first use](#raftplugclient), and entering a `with` block counts as a use. With a plugin's
transport, it connects as soon as it is created.

While a client is opening a TLS connection, a fork waits for up to 3 seconds, so that the child does not inherit a lock
that OpenSSL holds.

A `Client` cannot connect through an HTTP proxy, and ignores `HTTP_PROXY` and `HTTPS_PROXY`. If a proxy is your only
route to the cluster, use an HTTP library that supports proxies. It can reach the key-value store through the
[HTTP service](../http.md), and an SQL database through the [rqlite API](../rqlite.md).

### uWSGI and other forks in C

If C code forks while another thread is running, Python can hang in the child. uWSGI has an option that prevents this,
and raftplug turns it on. If it cannot, it logs this warning, and you should set uWSGI's option `lazy-apps`:

```text
uWSGI forks its workers while raftplug's threads are running, so they may hang: set lazy-apps
```

Before uWSGI 2.0.27, also pass `--enable-threads`. Without it, leases are not renewed between requests.

Any other program that forks in C must call `PyOS_BeforeFork` and `PyOS_AfterFork_Child`, or fork only while its clients
are idle.

### OpenTelemetry spans

The requests of proxies and of the plugins' clients are [traced](../client.md#tracing-with-opentelemetry) too.
Each span is a child of the caller's current span, and is named after the operation and the group, such as `add stock`.
It has the attributes `db.system.name`, `db.namespace` (the group) and `db.operation.name`. The span of a failed request
has the status ERROR and an `error.type`. Spans contain no keys, values, arguments, SQL or credentials.
