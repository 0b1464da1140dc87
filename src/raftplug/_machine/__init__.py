"""What raftplug asks of a state machine, and what it knows about one.

state_machine.py    `StateMachine`
apply_context.py    time, entropy and topics for an entry
adapters.py         the machine that is driven in place of a user's object
machine_factory.py  factories and their arguments
failures.py         whether an exception is a result
fingerprint.py      identifies the code that computes the results; surroundings.py adds what that code uses
identity.py         names that code in entries, snapshots and reports
self_contained.py   whether a machine can still be saved after its program has ended
legacy.py           how earlier releases told a library from the user's code
"""
