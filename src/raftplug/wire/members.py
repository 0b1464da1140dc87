"""The members of a group, as listed in a response."""

from __future__ import annotations

from typing import NamedTuple

from raftplug.base.ids import Id


class Members(NamedTuple):
    """A group's member ids by role, as given in responses and to hooks.

    Attributes:
        voters: the voting members.
        outgoing: the old voters of a joint configuration; empty if the configuration is not joint.
        learners: the members that do not vote.
        joining: the learners that become voters once they have caught up.
        witnesses: the members that keep the log but no state machine.  They are also in `voters` or `joining`.
    """

    voters: list[Id]
    outgoing: list[Id]
    learners: list[Id]
    joining: list[Id]
    witnesses: list[Id]
