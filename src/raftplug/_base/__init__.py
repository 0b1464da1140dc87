"""The vocabulary of all packages.

constants.py   numbers that both cores, the wire and the disk share
ids.py         names of nodes, clients, groups and clusters
operations.py  what one process asks of a group on another
protocol.py    the protocol version and the epoch of a group
settings.py    `Settings`; setting_kinds.py has their units and limits
statuses.py    the status of a replica, and what each permits
version.py     the version of the installed package
"""
