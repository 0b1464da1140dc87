"""What a cluster knows of its nodes and groups.

A cluster stores a *description* of itself in the configuration of each group: its name, the group's state machine
and, in a few groups, the list of all groups.  Nodes tell each other how they are configured, and the leaders bring the
description up to date from that.

registry.py         checks this node against the description, and maintains the description
profiles.py         how nodes tell each other their configuration
announcements.py    this node's record in the transport's directory
outsiders.py        finds the nodes that share no group with this one
stored_members.py   reads the members of a group that does not run

The list of groups:

group_list.py       start here: acts on the list, by bootstrapping new groups and stopping removed ones
known_groups.py     merges the copies of the list
list_writer.py      what a leader logs next
deciding.py         which group may create new ones, and how that role passes on
initial_members.py  chooses the members of a new group
group_reports.py    the states and explanations that operators see
"""

from raftplug._compat.aliases import forwarded

__getattr__ = forwarded(__name__)
