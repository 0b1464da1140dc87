"""Bugs in founding a cluster, and in joining one automatically."""

from mutants.mutant import Mutant

_NODE, _LEADER = "node/start/joining.py", "replica/members/replacement.py"
_DECISION, _LINEAGE, _RIVALS = "identity/decision.py", "identity/lineage.py", "tests/identity/test_rivals.py::test_"
_TESTS = "tests/node/start/test_joining.py::test_"
_AFTER_REFUSAL = "tests/node/start/test_join_after_refusal.py::test_"
_REMOVAL = (_TESTS + "a_removal_outlasts_snapshots_and_restarts_until_an_operator_adds_the_node[python-False]",)
_CRASHES = (_TESTS + "a_replacement_keeps_the_role_though_all_crash_at_each_step[python-learner]",)
_COPIES, _RESIDENCE = "tests/identity/test_copies.py::test_", "node/start/last_location.py"
_SQUATS = "the_original_returns_to_a_copy_that_started_while_it_was_stopped"
_RIVALRY, _LOOKOUT, _RETURNS = "identity/rivalry.py", "node/start/lookout.py", "tests/identity/test_returns.py::test_"
_CUT_OFF = _RETURNS + "nodes_that_were_cut_off_give_way_before_they_acknowledge_a_write"
_SUSPENDED = _RETURNS + "a_suspended_sole_voter_gives_way_before_it_acknowledges_a_write"
_KEEPS_PLACE = _RETURNS + "a_recovered_cluster_keeps_its_place_against_old_nodes_that_served_while_it_was_down"
_SLIP = _RETURNS + "a_slip_does_not_cost_a_recovered_cluster_its_place"
_OLD_NODES_STOP = _RIVALS + "old_nodes_stop_before_a_recovered_one_serves[1]"

# Each row of the table: its condition, and the test that fails without it.
_ROWS = {
    "an order": ("one.was_told", _COPIES + "a_takeover_lasts[recovered]"),
    "a name": ("rival.is_copy and rival.has_other_name", _COPIES + "another_name_never_wins"),
    "descent": ("one.is_copy and one.follows_loss and not one.was_abandoned", _OLD_NODES_STOP),
    "succession": ("one.follows_loss and one.has_taken_place", _KEEPS_PLACE + "[0]"),
    "being the original": ("rival.is_copy and not rival.wrote_last", _COPIES + _SQUATS + "[clone]"),
    "data": ("rival.is_empty and", _RIVALS + "an_empty_majority_gives_way_to_one_node_with_data"),
    "growth": ("rival.is_second_founding and", _RIVALS + "a_second_founding_with_writes_stops_and_keeps_them"),
}

# The name, the module, the function, its text, the wrong text, and the test.
_OF_RIVALS = (
    (
        "both go on if no row decides",
        _DECISION,
        "_decide_member",
        "seniority(ours) < seniority(running)",
        "True",
        _RIVALS + "of_two_unrelated_clusters_the_senior_goes_on[n9]",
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
        _RIVALS + "a_removed_node_does_not_replace_a_cluster_that_was_stopped_at_the_recovery",
    ),
    (
        "a drill replaces a stopped cluster",
        _LINEAGE,
        "follows_loss",
        "node.run_history.origin",
        "False",
        _COPIES + "a_drill_does_not_replace_a_stopped_cluster",
    ),
    ("an undoing does not count", _LINEAGE, "was_abandoned", "not serving", "True", _COPIES + "a_restore_stays_undone"),
    ("the winner serves at once", _DECISION, "_decide_member", "Restart(has_rivals)", "Restart()", _OLD_NODES_STOP),
    (
        "a clean stop leaves no word",
        _DECISION,
        "_decide_member",
        "if is_replaced(",
        "if False and is_replaced(",
        _RIVALS + "a_clean_stop_keeps_old_nodes_out_and_allows_starting_over",
    ),
    (
        "only the survivor knows of the recovery",
        _NODE,
        "Joining._learn_lineage",
        "len(node.replaces) > len(stored.replaced)",
        "False",
        _RIVALS + "later_members_keep_the_lineage",
    ),
    ("the original is a twin", _DECISION, "_check_twins", "_DISPLACES_TWIN", "()", _COPIES + _SQUATS + "[recovered]"),
    (
        "writes do not count",
        _RESIDENCE,
        "LastLocation.note",
        "if is_written:",
        "if False:",
        _COPIES + "in_doubt_the_start_is_refused[False]",
    ),
    (
        "a refusal is forgotten",
        _DECISION,
        "_check_arrival",
        "disk.is_barred and not",
        "False and not",
        _COPIES + "a_refusal_holds",
    ),
    (
        "a takeover is not seen",
        _DECISION,
        "_rival_clusters",
        "node.run_history.taken_ms",
        "False",
        _COPIES + "a_takeover_lasts[clone]",
    ),
    (
        "a move is free",
        _DECISION,
        "_check_arrival",
        "and others and",
        "and False and",
        _COPIES + "a_moved_directory_needs_a_free_prefix",
    ),
    (
        "a fork returns",
        _DECISION,
        "_check_start",
        "if disk.away and",
        "if False and",
        _COPIES + "copied_files_do_not_come_back",
    ),
    (
        "a slip is a fork",
        _DECISION,
        "_check_fork",
        "node.run_history.arrived_ms >",
        "0 >",
        _RETURNS + "a_wrong_prefix_can_be_taken_back[once-2]",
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
        _RETURNS + "a_write_that_was_stored_but_not_committed_does_not_count",
    ),
    (
        "catching up counts",
        "replica/snapshots/activity.py",
        "WriteActivity.count_writes",
        "min(self._first_term, raft.term)",
        "0",
        _RETURNS + "catching_up_on_old_writes_does_not_count",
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
        _RETURNS + "a_quorum_returns_without_a_directory[unreadable]",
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
        tests=(_TESTS + "two_lost_volumes_found_no_second_cluster[python-frames]",),
    ),
    Mutant(
        "a new directory ignores the records of a founded cluster",
        _DECISION,
        "_decide_initial_member",
        ", *(node.id for node in here)",
        "",
        tests=(_TESTS + "two_lost_volumes_found_no_second_cluster[python-records]",),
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
        tests=(_TESTS + "a_directory_that_has_met_the_cluster_never_founds_one[python]",),
    ),
    Mutant(
        "a blank founder's directory ignores join=True",
        _DECISION,
        "_check_blank",
        "declared.auto_join or declared.join",
        "declared.auto_join",
        tests=(_AFTER_REFUSAL + "the_remedy_for_a_lost_disk_works_on_the_directory_of_the_refused_start[True]",),
    ),
    Mutant(
        "a member that answers is replaced",
        "node/loop.py",
        "NodeLoop.wake",
        "self._claims.end(id)",
        "pass",
        tests=(_TESTS + "a_member_that_answers_is_not_replaced[python]",),
    ),
    Mutant(
        "a new directory takes the old one's vote without a removal",
        _LEADER,
        "Replacement._vacate",
        "Action.VACATE",
        "Action.ADD",
        tests=(_TESTS + "a_lost_volume_and_a_new_node_join_all_groups_as_learners_first[python]",),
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
