"""Finds clocks, randomness, I/O and untracked changes in a class's bytecode.

scan.py       follows what the methods reach
bytecode.py   reads one code object; hazards.py lists what it refuses, set_order.py follows sets
steps.py      the instructions of a code object, alike on every Python
declarations.py  the classes that the methods declare by naming them
safety.py     refuses a class for the findings, or warns
"""

from raftplug._compat.aliases import forwarded

__getattr__ = forwarded(__name__)
