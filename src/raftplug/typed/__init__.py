"""Converts Python's usual values to plain data and back, for state machines that declare `Types`.

The log and the snapshots hold only *plain data*: None, booleans, numbers, str, bytes, lists and dicts.  Nothing is
pickled, so only the classes that a machine has declared are ever instantiated.  Begin with types.py.

types.py          `Types`: the declared classes of a machine, and the conversion
scalars.py        Decimal, UUID, dates, times and large integers
sets.py           sets whose order is the same in every process
kinds.py          tells dataclasses, pydantic models, attrs classes and others apart
annotations.py    reads their annotations
shapes.py         reads and writes their fields
stored.py         `StoredAs`, and the forms of Fraction, `ipaddress`, and pydantic's URLs and secrets
exceptions.py     declared exceptions, from the machine to the caller
machine.py        the adapter of a `StateMachine` that declares `Types`
client.py         `TypedClient`, the caller's side
earlier.py        decodes values that were kept since before an edit of their classes
earlier_types.py  the subset of `Types` that every release of raftplug can read
"""
