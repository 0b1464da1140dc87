"""What a leader does besides replication.

leadership.py  decides whether the leader may accept requests, tracks logged time, and transfers leadership
ticks.py       writes the time to the log, for state machines that have timers
pacer.py       sizes the work of each tick, so that neither calls nor followers wait long
founding.py    decides which members must answer before a version rises, and starts a new group at current versions
versions.py    finds the highest state machine version that all members support
upgrades.py    logs the protocol version, the limits, and the epoch after a restore
throttle.py    slows down a caller whose calls keep exhausting the stack or the memory
trims.py       keeps named sessions within their limits
stuck.py       gives up leadership if the leader's disk or state machine hangs
full_disk.py   gives up leadership if the leader's disk is full
quiescence.py  stops the heartbeats of an idle group
"""
