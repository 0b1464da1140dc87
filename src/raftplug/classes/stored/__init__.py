"""Reads stored objects without their classes, for `raftplug objects`.

A node loads a snapshot into instances of the user's classes, which takes the code and much time.  To look at the data,
neither is needed: a snapshot names each class and field.  So this package decodes the same bytes into a few generic
containers, and writes those as JSON.

values.py      the generic containers, and their decoders
json_forms.py  turns them into JSON
additions.py   gives a keyed object what edits have added since its row was written
contents.py    the objects in a snapshot of a group
requests.py    the keys that a logged request names, for `raftplug log`
query.py       on a node, encodes one object for `raftplug objects show`
"""
