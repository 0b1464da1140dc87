"""Reads all objects of a group from its snapshot, without their classes, for exports and rehearsals.

This package needs the rows of keyed/.  So it is apart from stored/, which decodes single values, and which keyed/ uses.

contents.py   reads the objects in a group's snapshot
additions.py  fills in what code changes have added to a keyed object since its row was written
"""
