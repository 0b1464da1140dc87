"""Mutants for rollouts: loads that change a state, removed members, new exceptions, stops before a seal."""

from mutants.mutant import Mutant

VERIFIER, SEALER = "replica/agreement/verifier.py", "replica/agreement/sealer.py"
OLD_RULES = "replica/leader/upgrades.py", "Upgrades.reach_latest", "self.reach(version)", "True"

MUTANTS = tuple(
    Mutant(*fields, deployments=scenario)
    for *fields, scenario in (
        ("loads change replicas, as in release 0.4.0", *OLD_RULES, "edits"),
        ("loads change stored objects, as in release 0.4.0", *OLD_RULES, "twins"),
        (
            "timers: known by their place",
            "classes/evolution/timer_edits.py",
            "ids_to_start",
            '"calls" in old',
            "False",
            "twins",
        ),
        (
            "removal: a removed member has shown nothing",
            SEALER,
            "Sealer._release",
            "self._configurations()",
            "[self._raft.configuration]",
            "removal",
        ),
        (
            "exception: it counts like the result None",
            "replica/apply/outcome_checksums.py",
            "OutcomeChecksums.add_call",
            "self._raised.append(position)",
            "pass",
            "edits",
        ),
    )
)
MUTANTS += (
    Mutant(
        "stop: an unsealed state is saved as proven",
        VERIFIER,
        "Verifier.plain",
        "[self.is_proven,",
        "[True,",
        tests=(
            "tests/replica/agreement/test_verifier.py::test_state_saved_before_its_outcomes_were_final_is_still_unverified_after_loading",
        ),
    ),
)
