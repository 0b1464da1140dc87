"""Converts common Python values to plain data and back, for state machines that declare `Types`.

The log and the snapshots hold only *plain data*: None, booleans, numbers, str, bytes, lists and dicts.  Nothing is
pickled, so only classes that the state machine has declared are ever instantiated.  Start reading at types.py.

types.py          `Types`: a state machine's declared classes, and the conversion itself
scalars.py        Decimal, UUID, dates, times and large integers
sets.py           sets that iterate in the same order in every process
kinds.py          distinguishes dataclasses, pydantic models, attrs classes and other classes
annotations.py    reads the annotations of those classes
shapes.py         reads and writes the fields of their instances
stored.py         `StoredAs`, and the stored forms of Fraction, `ipaddress` types, and pydantic's URLs and secrets
exceptions.py     carries declared exceptions from the state machine to the caller
machine.py        the adapter for a `StateMachine` that declares `Types`
client.py         `TypedClient`, the caller's side
earlier.py        decodes values that were stored before their classes were edited
reloads.py        recognizes classes that a notebook has reloaded
"""
