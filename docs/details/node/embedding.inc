### The order of shutdown

When a program returns, calls `sys.exit`, or ends with an uncaught exception or Ctrl-C, it shuts down in this order:

1. Your `finally` blocks, non-daemon threads and `atexit` handlers finish. Clients and nodes still work.
2. [Elected jobs](../recipes.md#exactly-one-worker) in daemon threads are told to stop, and get one TTL to return.
3. Clients close, and roll back open SQL transactions. They wait up to 3 seconds for cleanup, such as releasing a
   reserved job, but do not wait for your pending requests. Locks
   [stay held by default](../primitives.md#releasing-at-the-exit).
4. Nodes that are still running transfer leadership, and save a snapshot of each `Replicated` class and of
   raftplug's own state machines, so that they can restart after a code change.

`os._exit` and fatal signals skip all these steps. When a forked child exits, its parent's nodes keep running.

If a group relies on a snapshot at shutdown, and the program does not handle SIGTERM, the node warns:
`node n1 has no handler for SIGTERM`.

### Elected jobs at shutdown

In step 2, the process stops waiting for all jobs as soon as the lease of any running job ends. That happens in an
outage, for example, or if you have closed the job's client. The leadership of a job that is still running then is not
released, but expires after its TTL.

By step 2, Python has already shut down thread pools and removed each `TemporaryDirectory`. If a job needs them, cancel
its election and join its thread earlier, as the [gunicorn recipe](../recipes.md#with-threads) does.

### A node that was not stopped

Your cleanup code in step 1 may have cleared the data of your `StateMachine`, or closed its files. So step 4 saves only
states that your code cannot change directly. If the node skips a snapshot for that reason, it warns that it
`made no final snapshot`, and explains:

```text
the program has ended without `Node.stop`, and may have cleaned up the state machine
```

Without the snapshot, the next startup replays the log. If you have edited the code meanwhile, and have no
[`digest`](../plugins/machines.md#digests) to show that it reaches the same state, the node
[can refuse that replay](machines.md#limits-of-a-code-change). It then copies another member's state, or asks for the
previous code. `with Node(...)` avoids the replay.

Stop the node before you clear a state machine's data or close its files, since the node cannot detect your cleanup. It
applies other processes' writes until it has stopped, and may take a snapshot, for example on schedule or for a backup,
until it starts to transfer leadership in step 4. If a process has several nodes, they stop one at a time. A snapshot of
cleared data replaces the log, so the node would lose acknowledged writes.

### Which threads run your code

| your code | runs in | may it block on raftplug? |
|---|---|---|
| a future's `add_done_callback` | one callback thread per node or client | Yes. If it blocks for 0.5 s, another thread runs the next callback. |
| `subscribe(callback=)`, hooks | one thread per observer or plugin | Yes. |
| a state machine, or a function passed to `Node.read` | the node's event loop, or a separate thread while the state machine is slow | No: the call raises `InvalidArgument`. |
| a transport | the event loop of the node or client | No: the call raises `InvalidArgument`. |

If a call to a state machine takes more than about 5 ms, the state machine moves to a separate thread, so that it does
not delay heartbeats. It moves back once it is fast again. `raftplug status` shows when it uses that thread.

### Garbage collection in an embedded node

A long garbage collection delays heartbeats, and can cause an election. So once the state of a `Replicated` class has
50,000 objects, a process that embeds a node runs a collection for every 50,000 new ones. It calls `gc.freeze` if that
collection was slow, and `gc.unfreeze` whenever its heap has doubled relative to the state. `raftplug node`
[schedules its own collections](../sizing.md#how-much-ram-and-disk-space).
