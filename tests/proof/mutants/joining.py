"""Bugs in founding a cluster, and in joining one automatically."""

from mutants.mutant import Mutant

_NODE, _LEADER = "node/start/joining.py", "replica/members/replacement.py"
_DECISION, _LINEAGE, _RIVALS = "identity/decision.py", "identity/lineage.py", "tests/identity/test_rivals.py::test_"
_TESTS = "tests/node/start/test_joining.py::test_"
_AFTER_REFUSAL = "tests/node/start/test_join_after_refusal.py::test_"
_REMOVAL = (_TESTS + "removed_node_stays_out_across_snapshots_and_restarts_until_added_again[python-False]",)
_CRASHES = (_TESTS + "replaced_member_keeps_its_role_although_all_nodes_crash_at_each_step[python-learner]",)
_COPIES, _RESIDENCE = "tests/identity/test_copies.py::test_", "node/start/last_location.py"
_SQUATS = "returning_original_stops_a_copy_that_started_during_its_downtime"
_RIVALRY, _LOOKOUT, _RETURNS = "identity/rivalry.py", "node/start/lookout.py", "tests/identity/test_returns.py::test_"
_CUT_OFF = _RETURNS + "nodes_partitioned_during_a_recovery_stop_before_acknowledging_a_write"
_SUSPENDED = _RETURNS + "suspended_sole_voter_yields_to_a_restored_cluster_before_acknowledging_a_write"
_KEEPS_PLACE = _RETURNS + "recovered_cluster_displaces_old_nodes_that_served_while_it_was_down"
_SLIP = _RETURNS + "recovered_cluster_still_keeps_old_nodes_out_after_briefly_using_a_wrong_prefix"
_OLD_NODES_STOP = _RIVALS + "running_old_nodes_stop_when_a_recovered_node_starts[1]"

# Each row of the table: its condition, and the test that fails without it.
_ROWS = {
    "an order": (
        "one.was_told",
        _COPIES + "take_over_persists_across_restarts_until_the_other_cluster_takes_over[recovered]",
    ),
    "a name": (
        "rival.is_copy and rival.has_other_name",
        _COPIES + "copy_with_a_different_cluster_name_yields_to_the_returning_original",
    ),
    "descent": ("one.is_copy and one.follows_loss and not one.was_abandoned", _OLD_NODES_STOP),
    "succession": ("one.follows_loss and one.has_taken_place", _KEEPS_PLACE + "[0]"),
    "being the original": ("rival.is_copy and not rival.wrote_last", _COPIES + _SQUATS + "[clone]"),
    "data": ("rival.is_empty and", _RIVALS + "rebootstrapped_empty_majority_yields_to_one_node_with_data"),
    "growth": (
        "rival.is_second_founding and",
        _RIVALS + "rebootstrapped_node_with_writes_stops_for_its_returning_cluster_and_keeps_its_data",
    ),
}

# The name, the module, the function, its text, the wrong text, and the test.
_OF_RIVALS = (
    (
        "both go on if no row decides",
        _DECISION,
        "_decide_member",
        "seniority(ours) < seniority(running)",
        "True",
        _RIVALS + "older_of_two_unrelated_clusters_keeps_running[n9]",
    ),
    (
        "a restore does not count",
        _LINEAGE,
        "_copied_ms",
        "if mark:",
        "if False:",
        _RIVALS + "a_restored_cluster_keeps_out_the_nodes_that_stopped_before_the_restore",
    ),
    (
        "an idle original was lost",
        _LINEAGE,
        "had_leader",
        "node.run_history.had_leader(at_ms)",
        "False",
        _COPIES + _SQUATS + "[clone]",
    ),
    (
        "a removed node replaces its cluster",
        _LINEAGE,
        "follows_loss",
        "_has_removed(other, copy)",
        "False",
        _RIVALS + "recovered_removed_node_cannot_replace_its_cluster_even_if_that_was_stopped",
    ),
    (
        "a drill replaces a stopped cluster",
        _LINEAGE,
        "follows_loss",
        "node.run_history.origin",
        "False",
        _COPIES + "copy_used_for_a_drill_elsewhere_yields_to_the_returning_original",
    ),
    (
        "an undoing does not count",
        _LINEAGE,
        "was_abandoned",
        "not serving",
        "True",
        _COPIES + "restored_copy_is_refused_after_the_operator_goes_back_to_the_original",
    ),
    ("the winner serves at once", _DECISION, "_decide_member", "Restart(has_rivals)", "Restart()", _OLD_NODES_STOP),
    (
        "a clean stop leaves no word",
        _DECISION,
        "_decide_member",
        "if is_replaced(",
        "if False and is_replaced(",
        _RIVALS + "stopped_recovered_node_keeps_old_nodes_out_but_allows_a_new_cluster",
    ),
    (
        "only the survivor knows of the recovery",
        _NODE,
        "Joining._learn_lineage",
        "len(node.replaces) > len(stored.replaced)",
        "False",
        _RIVALS + "node_that_joined_a_recovered_cluster_also_displaces_the_old_nodes",
    ),
    ("the original is a twin", _DECISION, "_check_twins", "_DISPLACES_TWIN", "()", _COPIES + _SQUATS + "[recovered]"),
    (
        "writes do not count",
        _RESIDENCE,
        "LastLocation.note",
        "if is_written:",
        "if False:",
        _COPIES + "original_is_refused_if_a_copy_made_while_it_ran_has_newer_writes[False]",
    ),
    (
        "a refusal is forgotten",
        _DECISION,
        "_check_arrival",
        "disk.is_barred and not",
        "False and not",
        _COPIES + "refused_copy_stays_refused_until_it_is_started_with_take_over",
    ),
    (
        "a takeover is not seen",
        _DECISION,
        "_rival_clusters",
        "node.run_history.taken_ms",
        "False",
        _COPIES + "take_over_persists_across_restarts_until_the_other_cluster_takes_over[clone]",
    ),
    (
        "a move is free",
        _DECISION,
        "_check_arrival",
        "and others and",
        "and False and",
        _COPIES + "directory_from_another_prefix_is_refused_where_a_different_cluster_was_killed",
    ),
    (
        "a fork returns",
        _DECISION,
        "_check_start",
        "if disk.away and",
        "if False and",
        _COPIES + "directory_copy_used_in_a_drill_cannot_rejoin_the_original_cluster",
    ),
    (
        "a slip is a fork",
        _DECISION,
        "_check_fork",
        "node.run_history.arrived_ms >",
        "0 >",
        _RETURNS + "nodes_can_return_after_being_restarted_with_a_wrong_prefix[once-2]",
    ),
    (
        "a slip ends the run history",
        _RESIDENCE,
        "LastLocation._move",
        "if here is not None:",
        "if False:",
        _SLIP + "[True]",
    ),
    ("a slip makes a drill", _RESIDENCE, "LastLocation._move", "elif not is_unused:", "else:", _SLIP + "[False]"),
    (
        "only the last outage counts",
        _RESIDENCE,
        "_with_outage",
        "outages=tuple(outages)",
        "outages=()",
        _KEEPS_PLACE + "[6]",
    ),
    (
        "a stored write counts",
        "replica/snapshots/activity.py",
        "WriteActivity.count_writes",
        "min(raft.commit, log.last_index) + 1",
        "log.last_index + 1",
        _RETURNS + "uncommitted_write_is_not_recorded_in_the_run_history",
    ),
    (
        "catching up counts",
        "replica/snapshots/activity.py",
        "WriteActivity.count_writes",
        "min(self._first_term, raft.term)",
        "0",
        _RETURNS + "old_nodes_still_yield_to_a_recovered_node_after_replicating_old_writes",
    ),
    (
        "a node that was cut off acts at once",
        "node/loop.py",
        "NodeLoop.report_peer",
        "if reachable and",
        "if False and",
        _CUT_OFF,
    ),
    (
        "cached records count as fresh",
        _LOOKOUT,
        "Lookout._has_fresh_records",
        "self._announcements.is_listed(records, self._fresh_from)",
        "True",
        _CUT_OFF,
    ),
    (
        "a node acts while it watches a rival",
        _LOOKOUT,
        "Lookout.run",
        "not self._joining.is_watching()",
        "True",
        _SUSPENDED + "[told]",
    ),
    (
        "a suspended node acts at once",
        _LOOKOUT,
        "Lookout.begin_turn",
        "self.look(now)",
        "pass",
        _SUSPENDED + "[restored]",
    ),
    (
        "an unreadable directory stops a quorum",
        _LOOKOUT,
        "Lookout.run",
        "passed_us >= _FETCH_US",
        "False",
        _RETURNS + "cluster_resumes_after_a_partition_even_if_discovery_is_empty_or_unreadable[unreadable]",
    ),
)

MUTANTS = (
    *(
        Mutant(f"rivals: {name} does not count", _RIVALRY, "", text, f"False and {text}", tests=(test,))
        for name, (text, test) in _ROWS.items()
    ),
    *(
        Mutant(f"rivals: {name}", module, function, text, wrong, tests=(test,))
        for name, module, function, text, wrong, test in _OF_RIVALS
    ),
    Mutant(
        "a new directory ignores the frames of a founded cluster",
        _DECISION,
        "_decide_initial_member",
        "*observed.founded, ",
        "",
        tests=(_TESTS + "two_nodes_with_lost_volumes_do_not_bootstrap_a_second_cluster[python-frames]",),
    ),
    Mutant(
        "a new directory ignores the records of a founded cluster",
        _DECISION,
        "_decide_initial_member",
        ", *(node.id for node in here)",
        "",
        tests=(_TESTS + "two_nodes_with_lost_volumes_do_not_bootstrap_a_second_cluster[python-records]",),
    ),
    Mutant(
        "a majority of new directories founds a cluster with auto_join",
        _DECISION,
        "_decide_initial_member",
        "declared.auto_join and",
        "False and",
        faults=("empty_majority",),
    ),
    Mutant(
        "a new directory answers the group before it is admitted",
        _NODE,
        "Joining._admits",
        " or driver.group in self._applications",
        "",
        tests=_CRASHES,
    ),
    Mutant(
        "a joining directory is a founder again after a restart",
        _NODE,
        "Joining._give_up_bootstrap",
        "list(self.drivers), codec",
        "[], codec",
        tests=(_TESTS + "new_directory_that_has_seen_the_cluster_never_bootstraps[python]",),
    ),
    Mutant(
        "a blank founder's directory ignores join=True",
        _DECISION,
        "_check_blank",
        "declared.auto_join or declared.join",
        "declared.auto_join",
        tests=(
            _AFTER_REFUSAL
            + "node_with_a_wiped_disk_can_start_with_join_after_its_start_with_bootstrap_was_refused[True]",
        ),
    ),
    Mutant(
        "a member that answers is replaced",
        "node/loop.py",
        "NodeLoop.wake",
        "self._claims.end(id)",
        "pass",
        tests=(_TESTS + "auto_join_does_not_replace_a_member_that_still_responds[python]",),
    ),
    Mutant(
        "a new directory takes the old one's vote without a removal",
        _LEADER,
        "Replacement._vacate",
        "Action.VACATE",
        "Action.ADD",
        tests=(_TESTS + "wiped_or_new_node_joins_as_a_learner_before_it_becomes_a_voter[python]",),
    ),
    Mutant(
        "a removed node joins automatically",
        _LEADER,
        "Replacement._add",
        "departed.get(str(id),",
        "departed.get(None,",
        tests=_REMOVAL,
    ),
    Mutant("a replaced learner becomes a voter", _LEADER, "role_of", 'b"learn"', 'b"add"', tests=_CRASHES),
    Mutant(
        "a promotion forgets the removed ids",
        "core/configuration.py",
        "Configuration.enter_joint",
        "**self.departed, ",
        "",
        tests=_REMOVAL,
    ),
)
