"""Reads stored objects without their classes, for `raftplug objects`.

A node loads a snapshot into instances of the user's classes, which requires the user's code and is slow.  That is not
necessary just to inspect the data, because a snapshot contains the name of each class and field.  So this package
decodes the same bytes into a few generic containers, and converts those to JSON.

values.py      the generic containers, and their decoders
json_forms.py  converts the containers to JSON
requests.py    finds the keys that a logged request refers to, for `raftplug log`
query.py       runs on a node, and encodes one object for `raftplug objects show`
"""
