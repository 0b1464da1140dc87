"""Python's usual values for state machines that ask for them: they are converted to plain data, and back.

scalars.py        Decimal, UUID, dates, times and large integers
sets.py           sets whose order is the same in every process
shapes.py         reads and writes the fields of dataclasses, pydantic models and other declared classes
stored.py         `StoredAs`, and the forms of Fraction, `ipaddress`, and pydantic's URLs and secrets
types.py          `Types`: the declared classes of a machine, and the conversion
earlier_types.py  the subset of them that every release can read
exceptions.py     declared exceptions, from the machine to the caller
machine.py        the adapter of a `StateMachine` that declares `Types`
client.py         `TypedClient`, the caller's side
"""
