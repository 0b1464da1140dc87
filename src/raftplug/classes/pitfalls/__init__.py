"""Warns about idioms that give another result in a `Replicated` class than in plain Python.

raftplug cannot correct these results, because the calls in existing logs must replay unchanged.

assignments.py  a `__setattr__` or a descriptor that loses assignments, or that assignments skip
factories.py    a defaultdict factory that counts outside the state
report.py       logs each warning once, and never raises
"""
