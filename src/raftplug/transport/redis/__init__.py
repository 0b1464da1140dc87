"""The Redis Streams transport.  Start with streams.py, whose `RedisStreams` ties the other modules together.

Sending and receiving:
    fast_path.py      the methods called in every event loop iteration
    channel.pxi       their compiled I/O; commands.py has the pure-Python versions of two of its functions
    gil_queue.pxi     keeps hundreds of clients in one process from contending for the GIL
    send_queue.py     queues outgoing frames; frames.py encodes their commands, and bounds the size of an inbox
    reply_budget.py   bounds the memory used by large responses that clients leave unread
    reads.py          sends the blocking reads of the inbox: one at a time, or pipelined if latency is high
    dispatch.py       passes each reply to the component that sent the command; command_kinds.py lists the commands

The streams:
    inbox.py          the stream on which this process receives frames
    directory.py      the stream of discovery records; compaction.py keeps it short
    stream_ids.py     entry ids and cursors

Connections, from the top down:
    connections.py    opens and replaces connections; survey.py detects that another server has become the primary
    link.py           tracks the commands in flight on one connection
    timeouts.py       chooses the connect and reply timeouts
    wire.py           a connection's socket and parser; fake.py gives fakeredis a socket
    routes.py         finds the server that holds a key, and connects to it; login.py chooses the credentials
    url.py            parses the URL; objects.py reads the settings of a redis-py client; validation.py checks files

Diagnosis:
    presence.py       detects that a peer's process has ended
    connect_probe.py  detects that the server refuses new clients
    problem_list.py   tracks the current problems; errors.py has their messages
    loss_log.py       logs lost connections
    check.py          checks that a server is usable; trial.py sends test frames through it
"""
