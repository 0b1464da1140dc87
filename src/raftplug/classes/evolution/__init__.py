"""Takes a stored state to an edited class.

edits.py      refuses an edit that would lose stored data
additions.py  gives stored objects the fields that their classes have gained
aside.py      stored fields of a later version that code must not see
"""
