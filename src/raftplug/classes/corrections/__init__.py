"""Corrections: an operator replaces attributes of one object, without the class and without deploying code.

A correction takes two requests, whose forms calls.py describes:

1. A query, the *preview*, has the new values as JSON.  One node converts them to the attributes' types, and answers
   with the differences, the converted values, and the object's *revision*, which every change of the object alters.
2. A transition has those values, that revision and a reason.  Each replica merges them into the stored ones.

All that depends on the code, or may differ between runs, is in the first step: annotations, validators and defaults.
So the entry means the same on every replica, and when edited code replays it.

preview.py        answers the query
conversion.py     converts JSON to a value of the expected type; scalars.py does so for values without parts
expectations.py   finds that type, from annotations and stored values
type_changes.py   finds the parts that get another type, which their JSON does not show
validation.py     runs the validators of the user's classes
execution.py      executes the transition
merging.py        changes the stored values in place; alignment.py tells which item of a list is which
arguments.py      converts the arguments of `raftplug propose` and `read` in the same way
"""
