"""Helpers that any package may import.

foreign.py     safe text of foreign objects and exceptions
forks.py       objects in a forked child
imports.py     imports during another import, or after the main thread has ended
libraries.py   tells whose code a module is; distributions.py reads the metadata of installed packages
overhead.py    counts the time of upkeep, for which no state machine is blamed
reporters.py   connects listeners with the status of their node
signatures.py  signatures of users' functions
sources.py     the files of modules: syntax, imports and distribution
reloads.py     recognizes classes that a notebook has reloaded
disks.py       the free space of a disk
exits.py       runs functions after the last `atexit` handler
threads.py     starts threads, and knows which of them may wait
uwsgi.py       the forks of uWSGI
"""
