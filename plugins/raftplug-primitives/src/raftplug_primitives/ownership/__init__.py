"""Decides which thread or task holds a lock, and whose acquisition a release ends.

acquisitions.py  the rule: selects the ticket that a call refers to
callers.py       identifies the calling thread or task
tickets.py       the client-side state of a ticket, which is one acquisition
"""
