"""What a leader does besides replication.

leadership.py  says whether it may take requests, keeps the logged time, and transfers leadership
ticks.py       logs that time, for state machines that have timers
versions.py    finds the highest version of the state machine that all members have
upgrades.py    logs the protocol version, the limits, and the epoch after a restore
trims.py       keeps named sessions within their bounds
stuck.py       gives up leadership if its disk or its state machine hangs
full_disk.py   gives up leadership if its disk is full
quiescence.py  stops the heartbeats of an idle group
"""
