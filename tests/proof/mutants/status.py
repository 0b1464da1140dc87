"""Bugs in how `raftplug status` finds a group with two logs."""

from mutants.mutant import Mutant

_TEST = "tests/client/status/test_status_conflicts.py::test_"
_LOGS = (_TEST + "merge_status_reports_a_conflict_for_a_split_group_but_not_for_a_deposed_leader",)
_CONFLICTS = "client/status/conflicts.py"

MUTANTS = (
    Mutant("two leaders in one term pass", _CONFLICTS, "conflict_in", "one.term == other.term", "False", tests=_LOGS),
    Mutant("a deposed leader is a conflict", _CONFLICTS, "conflict_in", "_is_current(one, views)", "True", tests=_LOGS),
    Mutant(
        "the record of a dead node is a rival",
        "client/status/rivals.py",
        "Survey.contenders",
        'node["role"]',
        "True",
        tests=(_TEST + "status_reports_rival_clusters_after_a_recovery_only_while_the_old_nodes_run",),
    ),
)
