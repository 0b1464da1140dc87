"""Takes a stored state to an edited class.

edits.py        refuses an edit that would lose stored data
losses.py       refuses one that leaves a value out of reach, by what the state really holds
parameters.py   whether stored timers still pass their arguments to the same parameters
usage.py        the attribute names that a class's code mentions
history.py      what a state remembers of earlier edits
shapes.py       the data of a class that a log entry carries
inner.py        the attributes of a nested class, and their defaults
plain.py        the attributes of a class without declared fields
unknown.py      runs a function on unknown arguments, which tells those defaults
lineage.py      follows the timers of `__init__` through edits
fills.py        gives stored objects the defaults in such an entry
provisional.py  keeps calls and reads from depending on what only this code has
additions.py    gives stored objects the defaults of this code, in an upgrade or without shapes
aside.py        stored fields that code must not see, or must not change
"""
