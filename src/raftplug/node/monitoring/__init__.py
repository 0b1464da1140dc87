"""What a node tells its observers.

events.py        events, with a queue and a thread for each observer
health.py        its disk, certificates and listeners
measurements.py  its own work
overview.py      its summary of all groups
refused_keys.py  the peers that refuse its cluster key
"""
