"""The members of a group, as a reply lists them."""

from __future__ import annotations

from typing import NamedTuple

from raftplug._base.ids import Id


class Members(NamedTuple):
    """The ids of a configuration, by role, as replies and hooks give them.  Witnesses are voters or joining as well."""

    voters: list[Id]
    outgoing: list[Id]
    learners: list[Id]
    joining: list[Id]
    witnesses: list[Id]
