"""A mutant for each rule on the shapes of `Replicated` classes."""

from mutants.mutant import Mutant

APPLIER, SHAPER, KEYED = "replica/apply/schema_applier.py", "classes/shaper.py", "classes/keyed/schema_changes.py"
TRANSITIONS = "replica/apply/transition_applier.py"

MUTANTS = tuple(
    Mutant(f"shapes: {name}", *fields, tests=("tests/classes/evolution/test_shapes.py",))
    for name, *fields in (
        (
            "none is logged",
            "replica/leader/ticks.py",
            "Ticks._owes_schema",
            "self._applier.schemas.is_own_missing",
            "False",
        ),
        ("any code's takes effect", APPLIER, "SchemaApplier.apply_logged", "self._may_decide(logged_by)", "True"),
        ("none is implied", TRANSITIONS, "TransitionApplier._apply_one", "self._schemas.calls_need_own", "False"),
        ("a canary implies its own", APPLIER, "SchemaApplier.imply_before_call", "self.author == self.code", "True"),
        ("no snapshot follows the first", APPLIER, "SchemaApplier._change", "self.first_index = index", "pass"),
        ("whole states are not compared", SHAPER, "Shaper.apply_schema", '"shape" not in old', "False"),
        ("timers count from zero", SHAPER, "Shaper._start_timers", "timers[id], time_us", "timers[id], 0"),
        (
            "provisional attributes are stored",
            SHAPER,
            "Shaper._add_provisional_attributes",
            "|= set(names)",
            "|= set()",
        ),
        (
            "calls change provisional values",
            "classes/evolution/provisional.py",
            "undo_changes",
            "roll_back(undone)",
            "",
        ),
        ("rows miss a step", "classes/keyed/class_changes.py", "ClassChanges.after", "count - self.passed()", "count"),
        (
            "every shape sweeps",
            KEYED,
            "SchemaChange.adopt_schema",
            "self._class_changes.changes_objects(schema)",
            "True",
        ),
        ("a step restarts the sweep", KEYED, "SchemaChange._add_change", "if group.sweep_due is None", "if True"),
    )
)
