"""The state machine of the work queue.  Begin with queue.py, which explains the terms.

queue.py     `WorkQueue`: what each transition does
requests.py  the transitions and queries, with their fields and limits
state.py     the part of the state that queries read
store.py     jobs and tubes, with their indexes
holders.py   workers' leases, and the reservations, waiters and tubes that belong to them
routes.py    bindings from exchanges to tubes
expiries.py  tubes that are deleted when nobody uses them
receipts.py  the outcomes of each publisher's last batch, which make its retries harmless
values.py    task results and the parts of large messages, which expire
moves.py     the new ids of messages that were requeued often
chords.py    Celery's chords: a callback runs once all tasks of a group have a result
room.py      which messages may exceed the quota
views.py     query handlers and gauges
examples.py  random requests for the contract kit, which tests state machines
load.py      the typical load for the benchmark
old_data.py  replays the eviction of bindings, which only the logs of earlier versions contain
"""
