"""Public building blocks for plugins.

listener/       a service's URL options, socket, TLS, tokens and connection budget
batching/       batches of concurrent requests; shared waiting queries
mirror/         local copies of a part of the state, with a proven age
closing.py      work that must be done before a client closes or its process exits
files.py        recognizes the pipes and devices that a new file must not replace
forks.py        hooks for forked children
groups.py       names the state machine of a wrong group
guards.py       repairs an acquisition or release that a signal interrupts
internals.py    checks the internals of another package before an adapter patches them
keepalive.py    renews a client's leases and tells their owners when one is lost
ops.py          validates requests against a table of operations
probes.py       the check behind a readiness probe
state.py        incremental digest and size; numbered snapshot streams in bounded pieces
"""
