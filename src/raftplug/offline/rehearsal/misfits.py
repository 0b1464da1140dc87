"""Finds values in a migrated state that a node accepts, but that may make methods fail."""

from __future__ import annotations

from raftplug.classes.evolving import EvolvingState
from raftplug.classes.tracking.carried import reached
from raftplug.offline.rehearsal.timers import arguments_in
from raftplug.typed.kinds import unassigned_fields


def misfits_in(state: EvolvingState, has_recorded_types: bool) -> list[str]:
    """Describe missing fields, and timer arguments that do not match their parameters' annotations.

    If the backup records no types, it is unknown which attribute annotations have changed, so all are checked too.
    """
    found = [f"stored objects lack {field}: assign it in migrate" for field in sorted(_missing_fields(state))]
    arguments = {argument.misfit() for argument in arguments_in(state)}
    remedy = "keep the method's old form until its timers are gone, and give the new form another name"
    found += [f"in a timer, {text}: {remedy}" for text in sorted(filter(None, arguments))]
    if not has_recorded_types:
        types = state.shaper.code.stored_types
        texts = types.misfits(vars(state.subject), state.timers.table, dict.fromkeys(types.texts, ""))
        for text in texts.values():
            fact = text.replace(" is now ", " is ", 1)
            found.append(f"{fact}: if that annotation is new, convert the values in migrate")
    return found


def _missing_fields(state: EvolvingState) -> set[str]:
    expected = {}
    for layout in state.shaper.code.layouts.values():
        names = layout.names or [field.name for field in getattr(layout.kind, "__attrs_attrs__", ())]
        if names:
            expected[layout.kind] = layout, set(names) - unassigned_fields(layout.kind)
    missing: set[str] = set()
    if expected:
        for stored in reached([vars(state.subject), state.timers.table], skipped=()).values():
            if stored.__class__ in expected:
                layout, fields = expected[stored.__class__]
                missing.update(f"{layout.kind.__name__}.{name}" for name in fields.difference(layout.read(stored)))
    return missing
