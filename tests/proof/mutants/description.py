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
        tests=(_LIST + "temporarily_unconfigured_group_is_not_bootstrapped_again_after_disks_are_replaced[3-b]",),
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
        tests=(_DECIDING + "group_that_returns_after_being_unconfigured_no_longer_authorizes_new_groups",),
    ),
    Mutant(
        "one forced removal replaces a decider that may be cut off",
        _WRITER,
        "changed_description",
        "and entry.is_removed",
        "",
        tests=(_DECIDING + "new_group_bootstraps_only_after_its_lost_authorizing_group_is_force_removed_twice",),
    ),
    Mutant(
        "a removed decider stops before it has a successor",
        _GROUPS,
        "GroupList._must_stop",
        "group not in known.past_deciders",
        "True",
        tests=(_DECIDING + "right_to_authorize_new_groups_moves_permanently_when_the_group_that_has_it_is_removed",),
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
            _LIVE + "voter_waiting_to_rejoin_on_an_empty_volume_does_not_count_toward_the_working_quorum",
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
