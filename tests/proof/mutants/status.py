"""Bugs in how `raftplug status` finds a group with two logs."""

from mutants.mutant import Mutant

_TEST = "tests/client/test_status_conflicts.py::test_"
_LOGS = (_TEST + "split_group_is_a_conflict_but_a_deposed_leader_is_not",)
_CONFLICTS = "client/status_conflicts.py"

MUTANTS = (
    Mutant("two leaders in one term pass", _CONFLICTS, "conflict_in", "one.term == other.term", "False", tests=_LOGS),
    Mutant("a deposed leader is a conflict", _CONFLICTS, "conflict_in", "_is_current(one, views)", "True", tests=_LOGS),
    Mutant(
        "the record of a dead node is a rival",
        "client/status_rivals.py",
        "Survey.contenders",
        'node["role"]',
        "True",
        tests=(_TEST + "old_nodes_conflict_with_a_recovered_node_only_while_they_run",),
    ),
)
