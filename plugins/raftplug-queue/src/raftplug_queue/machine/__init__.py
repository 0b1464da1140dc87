"""The state machine.

requests.py  the transitions and queries, and their limits
store.py     jobs and tubes, with their indexes
holders.py   leases, and the reservations, waiters and tubes that belong to them
routes.py    bindings from exchanges to tubes
views.py     answers to queries, and gauges
examples.py  random requests for the contract kit
queue.py     `WorkQueue`: what each transition does
"""
