"""Finds clocks, randomness, I/O and untracked changes in a class's bytecode.

Every replica runs the same calls, so a method must give the same result everywhere.  A *hazard* is anything that breaks
this, such as `time.time()` or the order of a set.  The scan reads the compiled code without running it, so that such a
class is refused when it is defined, and not after its replicas have diverged.  On the way it also collects the classes
that the code names, which a state may then hold.

There are two modes.  The *basic* scan is frozen: it decides whether an existing class runs, and what it stores.  The
*thorough* scan also follows operands, arguments and results, and gets all new rules.

scan.py          walks through everything that the methods reach; read this first
bytecode.py      reads one code object for that walk
steps.py         turns a code object into instructions that are alike on every Python
hazards.py       lists the functions and objects that are hazards
set_order.py     finds the uses of a set's order
safety.py        refuses a class for the findings, or warns
declarations.py  collects the classes that the methods declare by naming them
"""

from raftplug._compat.aliases import forwarded

__getattr__ = forwarded(__name__)
