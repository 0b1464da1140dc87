"""The state machine.

requests.py  the transitions and queries, and their limits
store.py     jobs and tubes, with their indexes
holders.py   leases, and the reservations, waiters and tubes that belong to them
routes.py    bindings from exchanges to tubes
values.py    results and the parts of large messages, which expire
chords.py    the members of chords
room.py      who may exceed the quota
state.py     the part of the state that queries read
views.py     answers to queries, and gauges
examples.py  random requests for the contract kit
load.py      the typical load for the benchmark
queue.py     `WorkQueue`: what each transition does
"""
