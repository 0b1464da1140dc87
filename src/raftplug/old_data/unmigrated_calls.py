"""The heuristic of releases 0.6.0 and 0.7.0 for whether calls must wait until a new class version takes effect.

Logs written by those releases contain the resulting refusals as outcomes.  The heuristic also still applies to the
classes that `classes/evolution/pending.py` exempts, so that they roll out as they did in those releases.
"""

from __future__ import annotations

from raftplug.classes.evolution import history, losses
from raftplug.classes.evolution.history import USAGE, Interface, name_of
from raftplug.classes.evolution.usage import Usage
from raftplug.classes.evolving import EvolvingState


def needs_migrated_state(state: EvolvingState) -> bool:
    """Return whether, until `migrate` has run, this code's methods would miss stored values or be shadowed by them."""
    if USAGE not in state.interface or not state.rules.guards_values:
        return False  # The schema does not record which attributes the earlier code used.
    code = state.shaper.code
    own = code.schema(state.rules)
    if own is None:
        return False
    if losses.hidden_methods(state.subject, own.interface) or _expects_converted_values(state):
        return True
    if losses.fields_turned_methods(code.layouts, own.interface, state.interface):
        return True
    return _expects_moved_values(code.usage, state.interface)


def _expects_converted_values(state: EvolvingState) -> bool:
    """Return whether a method uses an attribute or field that `migrate` has yet to convert, without a version test."""
    usage = state.shaper.code.usage
    names = set(filter(usage.migrates, map(name_of, state.shaper.guard.changed_types(state.interface))))
    return any(names & mentions.names and not mentions.checks_version() for mentions in usage.methods)


def _expects_moved_values(usage: Usage, stored: Interface) -> bool:
    """Return whether `migrate` has yet to move values out of an attribute or field that the methods no longer use."""
    if not usage.migrated_only:
        return False
    record = history.history_of(stored)
    places_in_use = {*record["since"], *record["dropped"]}.difference(stored[USAGE]["idle"])
    names_in_use = {*map(name_of, places_in_use), *stored[USAGE]["assigned"]}
    # `migrate` still contains its earlier steps, so ignore the names that those steps have already moved.
    not_moved = names_in_use.difference(map(name_of, record["moved"]))
    return not usage.migrated_only.isdisjoint(not_moved)
