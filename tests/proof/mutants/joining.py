"""Bugs in founding a cluster, and in joining one automatically."""

from mutants.mutant import Mutant

_NODE, _LEADER = "node/start/joining.py", "replica/members/replacement.py"
_DECISION, _LINEAGE, _RIVALS = "identity/decision.py", "identity/lineage.py", "tests/identity/test_rivals.py::test_"
_TESTS = "tests/node/start/test_joining.py::test_"
_AFTER_REFUSAL = "tests/node/start/test_join_after_refusal.py::test_"
_REMOVAL = (_TESTS + "a_removal_outlasts_snapshots_and_restarts_until_an_operator_adds_the_node[python-False]",)
_CRASHES = (_TESTS + "a_replacement_keeps_the_role_though_all_crash_at_each_step[python-learner]",)
_COPIES, _RESIDENCE = "tests/identity/test_copies.py::test_", "node/start/residence.py"
_SQUATS = "the_original_returns_to_a_copy_that_started_while_it_was_stopped"
_OF_COPIES = (
    ("an idle original has not worked", _LINEAGE, "_went_on", "each.led_ms > at_ms", "False", _SQUATS + "[clone]"),
    ("the original is a twin", _DECISION, "_copy", ", Ground.ORIGINAL)", ",)", _SQUATS + "[recovered]"),
    ("a name does not count", _LINEAGE, "_standing", "ours.isdisjoint(theirs)", "False", "another_name_never_wins"),
    (
        "a prefix does not count",
        _LINEAGE,
        "_standing",
        " or is_stray",
        "",
        "a_drill_does_not_replace_a_stopped_cluster",
    ),
    (
        "writes do not count",
        _RESIDENCE,
        "Residence.note",
        "if is_written:",
        "if False:",
        "in_doubt_the_start_is_refused[False]",
    ),
    ("an undoing does not count", _LINEAGE, "_standing", " or is_back", "", "a_restore_stays_undone"),
    ("a refusal is forgotten", _DECISION, "_newcomer", "disk.is_barred and not", "False and not", "a_refusal_holds"),
    ("a takeover does not count", _LINEAGE, "_grounds", "_taken_ms(one) >", "0 >", "a_takeover_lasts[recovered]"),
    ("a takeover is not seen", _DECISION, "_rivals", "node.tenure.taken_ms", "False", "a_takeover_lasts[clone]"),
    (
        "a move is free",
        _DECISION,
        "_newcomer",
        "if others and",
        "if False and",
        "a_moved_directory_needs_a_free_prefix",
    ),
    ("a fork returns", _DECISION, "_newcomer", "is Arrival.RETURNED", "is None", "copied_files_do_not_come_back"),
)

MUTANTS = (
    Mutant(
        "rivals: a recovery does not count",
        _LINEAGE,
        "_grounds",
        "_standing(one, other) is Ground.DESCENT",
        "False",
        tests=(_RIVALS + "old_nodes_stop_before_a_recovered_one_serves[1]",),
    ),
    Mutant(
        "rivals: a restore does not count",
        _LINEAGE,
        "_copied_ms",
        "int.from_bytes(rest[:6]) if mark else ",
        "",
        tests=(_RIVALS + "a_restored_cluster_keeps_out_the_nodes_that_stopped_before_the_restore",),
    ),
    Mutant(
        "rivals: a clone replaces its parent",
        _LINEAGE,
        "_standing",
        "is_outlived(copy, other) or is_stray",
        "is_stray",
        tests=(_RIVALS + "a_clone_does_not_stop_the_cluster_that_went_on_serving",),
    ),
    Mutant(
        "rivals: data does not count",
        _LINEAGE,
        "_grounds",
        "node.claim.is_empty",
        "False",
        tests=(_RIVALS + "an_empty_majority_gives_way_to_one_node_with_data",),
    ),
    Mutant(
        "rivals: a removed node replaces its cluster",
        _LINEAGE,
        "_standing",
        "_has_removed(other, copy)",
        "False",
        tests=(_RIVALS + "a_removed_node_does_not_replace_a_cluster_that_was_stopped_at_the_recovery",),
    ),
    Mutant(
        "rivals: growth does not count",
        _LINEAGE,
        "_grounds",
        "part == 1 or 0 < 2 * part < whole",
        "False",
        tests=(_RIVALS + "a_second_founding_with_writes_stops_and_keeps_them",),
    ),
    Mutant(
        "rivals: both go on if lineage cannot tell",
        _DECISION,
        "_member",
        "seniority(ours) < seniority(running)",
        "True",
        tests=(_RIVALS + "of_two_unrelated_clusters_the_senior_goes_on[n9]",),
    ),
    Mutant(
        "rivals: the winner serves at once",
        _DECISION,
        "_member",
        "Restart(has_rivals)",
        "Restart()",
        tests=(_RIVALS + "old_nodes_stop_before_a_recovered_one_serves[1]",),
    ),
    Mutant(
        "rivals: a clean stop leaves no word",
        _DECISION,
        "_member",
        "is_replaced([own, *fellows], observed.recovered, observed.wall_ms)",
        "False",
        tests=(_RIVALS + "a_clean_stop_keeps_old_nodes_out_and_allows_starting_over",),
    ),
    Mutant(
        "rivals: only the survivor knows of the recovery",
        _NODE,
        "Joining.read",
        "len(node.replaces) > len(stored.replaced)",
        "False",
        tests=(_RIVALS + "later_members_keep_the_lineage",),
    ),
    *(
        Mutant(f"copies: {name}", module, function, text, wrong, tests=(_COPIES + test,))
        for name, module, function, text, wrong, test in _OF_COPIES
    ),
    Mutant(
        "a new directory ignores the frames of a founded cluster",
        _DECISION,
        "_founder",
        "*observed.founded, ",
        "",
        tests=(_TESTS + "two_lost_volumes_found_no_second_cluster[python-frames]",),
    ),
    Mutant(
        "a new directory ignores the records of a founded cluster",
        _DECISION,
        "_founder",
        ", *(node.id for node in here)",
        "",
        tests=(_TESTS + "two_lost_volumes_found_no_second_cluster[python-records]",),
    ),
    Mutant(
        "a majority of new directories founds a cluster with auto_join",
        _DECISION,
        "_founder",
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
        "Joining._give_up_founding",
        "list(self.drivers), codec",
        "[], codec",
        tests=(_TESTS + "a_directory_that_has_met_the_cluster_never_founds_one[python]",),
    ),
    Mutant(
        "a blank founder's directory ignores join=True",
        _DECISION,
        "_blank",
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
