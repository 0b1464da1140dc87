"""What a leader does besides replication.

leadership.py  counts logged time, and transfers leadership
ticks.py       logs that time
versions.py    finds the version at which the state machines apply
upgrades.py    logs the protocol version, the limits, and the epoch after a restore
stuck.py       steps down if it makes no progress
quiescence.py  lets an idle group go quiet
"""
