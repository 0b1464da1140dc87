"""Bugs in the cluster's description, and in the checks against it."""

from mutants.mutant import Mutant

_REGISTRY = "node/registry/registry.py"
_GROUPS = "node/registry/group_list.py"
_WRITER = "node/registry/list_writer.py"
_QUORUM = "replica/members/live_quorum.py"
_DESCRIPTION = "tests/node/registry/test_description.py::test_"
_LIST = "tests/node/registry/test_group_list.py::test_"
_DECIDING = "tests/node/registry/test_deciding.py::test_"
_LIVE = "tests/replica/members/test_live_quorum.py::test_"

MUTANTS = (
    Mutant(
        "a leader alone decides on the machine",
        _REGISTRY,
        "Registry._machine_to_store",
        "configuration.has_quorum(agreeing) or agreeing.issuperset(replicas)",
        "True",
        tests=(_DESCRIPTION + "two_nodes_with_different_machines_report_machine_differs_and_keep_running",),
    ),
    Mutant(
        "a leader alone names the cluster",
        _REGISTRY,
        "Registry._cluster_name_to_store",
        "not stored and configuration.has_quorum(agreeing)",
        "not stored",
        tests=(_DESCRIPTION + "misspelt_cluster_name_on_one_node_is_not_stored",),
    ),
    Mutant(
        "a group that exists gets new founders",
        "node/registry/initial_members.py",
        "choose_initial_members",
        "entry.is_founded or entry.is_removed",
        "entry.founders",
        tests=(_LIST + "group_omitted_while_volumes_were_replaced_is_not_bootstrapped_again[3-b]",),
    ),
    Mutant(
        "every holder of the list founds groups",
        _WRITER,
        "updated_description",
        "decider.group == holder and ",
        "",
        tests=(_DECIDING + "new_group_is_bootstrapped_once_across_a_partition[b-a-c]",),
    ),
    Mutant(
        "a decider ignores its successor in a group that is not started",
        _WRITER,
        "updated_description",
        "deciding.is_confirmed(decider, configuration, known.nodes)",
        "True",
        tests=(_DECIDING + "decider_dropped_from_the_configuration_bootstraps_no_group_when_it_returns",),
    ),
    Mutant(
        "one forced removal replaces a decider that may be cut off",
        _WRITER,
        "changed_description",
        "and entry.is_removed",
        "",
        tests=(_DECIDING + "lost_decider_is_replaced_only_after_a_second_forced_remove_group",),
    ),
    Mutant(
        "a removed decider stops before it has a successor",
        _GROUPS,
        "GroupList._must_stop",
        "group not in known.past_deciders",
        "True",
        tests=(_DECIDING + "removed_decider_passes_its_role_on_and_does_not_regain_it_when_added_again",),
    ),
    Mutant(
        "a voter counts for a change without a new answer",
        _QUORUM,
        "LiveQuorum.is_confirmed",
        "max(probe.began, raft.now - self._timeout_us)",
        "0",
        tests=(_LIVE + "removing_or_demoting_a_live_voter_is_refused_while_another_is_dead[0-n2-remove]",),
    ),
    Mutant(
        "a new directory counts for its member",
        "replica/members/liveness.py",
        "Liveness.answering",
        " and self._is_known(id)",
        "",
        tests=(
            _LIVE + "a_voter_that_waits_on_a_new_volume_counts_as_dead",
            "tests/replica/members/test_member_replacement.py::"
            "test_renew_removes_a_member_once_its_directory_is_silent_for_three_election_timeouts",
        ),
    ),
    Mutant(
        "a copy takes its original for its own predecessor",
        "node/start/startup_checks.py",
        "StartupChecks.check_used",
        "ended_here(path, storage.identity.past)",
        "storage.identity.past",
        tests=(_DESCRIPTION + "copied_data_directory_of_a_running_node_is_refused[False]",),
    ),
)
