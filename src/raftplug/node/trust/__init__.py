"""Which frames a node delivers.

admission.py     each frame of a trusted process at most once
handshake.py     whether a process is trusted
incarnations.py  which process of a data directory is the latest
refusals.py      counts and reports the other frames
"""
