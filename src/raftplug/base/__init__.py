"""Constants, types and settings that all packages share.

constants.py   numeric constants shared by the Python core, the compiled core, and the wire and disk formats
ids.py         validation and digests of node ids, client ids, group names and cluster names
metering.py    controls how many requests one `Node` call counts as in the metrics
variables.py   finds misspelled RAFTPLUG_ variables
operations.py  the requests that one process can send to a group's replica in another process
protocol.py    a group's protocol version and epoch
settings.py    `Settings`; setting_kinds.py defines their units and valid ranges
statuses.py    the statuses of a replica, and what each status permits
version.py     the version of the installed package
"""
