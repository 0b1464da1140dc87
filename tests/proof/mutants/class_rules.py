"""Mutants of the rules that make a `Replicated` class act as plain Python does, from protocol 9 on."""

from mutants.mutant import Mutant

_CATCH_UP = "tests/classes/test_catch_up.py::test_"
_REFUSALS = "tests/classes/test_refusals.py::test_"
_HOOKS = "tests/classes/tracking/test_hooks.py::test_"
_ITERATORS = "tests/classes/tracking/test_iterators.py::test_"
_BUDGET = "tests/classes/ledger/test_timer_budget.py::test_"
_MIGRATIONS = "tests/classes/evolution/test_incomplete_migrations.py::test_"
_LANES = "tests/classes/ledger/test_outbox_lanes.py::test_"
_PERIODIC = "tests/classes/evolution/test_periodic_timers.py::test_"

# For each switch of `Rules`: a test of the present rule, and a test of the rule that earlier entries keep.
_SWITCHES = {
    "tracks_hooks": (
        _HOOKS + "every_assignment_is_validated",
        _HOOKS + "entry_before_protocol_9_still_skips_a_later_hook_and_keeps_an_untracked_change",
    ),
    "tracks_dicts": (
        _HOOKS + "write_to_a_models_dict_survives_a_restart_and_is_rolled_back_if_its_call_fails",
        _HOOKS + "entry_before_protocol_9_still_keeps_a_failed_calls_write_to_a_models_dict",
    ),
    "adds_lazily": (
        _ITERATORS + "iterator_that_would_never_end_fails_its_call",
        _ITERATORS + "entry_before_protocol_9_still_exhausts_the_iterator_first",
    ),
    "checks_order": (
        _REFUSALS + "tie_is_refused_if_a_derived_comparison_would_decide_it_but_not_if_the_classes_own_does",
        _REFUSALS + "entry_before_protocol_9_still_decides_a_tie_by_the_derived_comparison",
    ),
    "sorts_fields": (
        _REFUSALS + "frozenset_in_a_frozen_key_and_a_new_set_of_a_defaultdict_iterate_in_sorted_order",
        _REFUSALS + "entry_before_protocol_9_still_keeps_the_hash_order_of_a_frozenset_in_a_key",
    ),
    "never_drops_timers": (
        _BUDGET + "failed_timers_are_all_kept_and_the_error_names_them_when_they_fill_the_quota",
        _BUDGET + "oldest_failed_timers_are_dropped_and_reported_beyond_the_group_budget",
    ),
    "runs_due_timers": (
        _CATCH_UP + "call_runs_after_the_due_timers_of_its_object",
        _CATCH_UP + "call_before_protocol_9_still_overtakes_due_timers",
    ),
    "describes_periodic": (
        _PERIODIC + "timer_that_replaces_another_in_init_runs_once_per_period",
        _PERIODIC + "schema_from_before_protocol_9_starts_no_timer_that_may_be_a_renamed_one",
    ),
    "requires_fields": (
        _MIGRATIONS + "migration_that_misses_an_object_fails",
        _MIGRATIONS + "migration_before_protocol_9_may_still_miss_an_object",
    ),
    "watches_objects": (
        _REFUSALS + "call_that_changes_a_dataclass_constant_fails_and_is_undone",
        _REFUSALS + "entry_before_protocol_9_may_still_change_a_dataclass_constant",
    ),
    "checks_zones": (
        _REFUSALS + "result_that_would_lose_its_daylight_saving_rules_fails_its_call_from_protocol_9_on",
        _REFUSALS + "result_that_would_lose_its_daylight_saving_rules_fails_its_call_from_protocol_9_on",
    ),
    "has_lanes": (
        _LANES + "lane_delivers_a_message_only_after_the_earlier_ones_were_acknowledged",
        _LANES + "entry_before_protocol_9_is_refused_as_by_earlier_releases_and_a_timer_waits",
    ),
}

MUTANTS = (
    *(
        Mutant(
            f"protocol 9 lacks the rule {switch}",
            "classes/rules.py",
            "Rules",
            f"{switch}: bool = True",
            f"{switch}: bool = False",
            tests=(test,),
        )
        for switch, (test, _) in _SWITCHES.items()
    ),
    *(
        Mutant(
            f"a log of release 0.9.0 is replayed with the rule {switch}",
            "old_data/class_rules.py",
            "",
            f"{switch}=False",
            f"{switch}=True",
            tests=(test,),
        )
        for switch, (_, test) in _SWITCHES.items()
    ),
    Mutant(
        "a call overtakes the timers that its entry has no room for",
        "classes/catch_up.py",
        "CatchUp.require_complete",
        "if self._is_behind:",
        "if False:",
        tests=(_CATCH_UP + "entry_runs_at_most_1000_timers_and_refuses_its_call_until_none_is_left",),
    ),
    Mutant(
        "a timer draws the same ids as the call that it precedes",
        "classes/catch_up.py",
        "CatchUp.run",
        "Random(at.random().getrandbits(128))",
        "at.random()",
        tests=(_CATCH_UP + "timer_and_call_in_one_entry_draw_different_ids",),
    ),
    Mutant(
        "a transaction overtakes the due timers of its objects",
        "classes/keyed/machine.py",
        "KeyedMachine._transaction",
        "self._precede_with_timers(transaction.keys(), at)",
        "pass",
        tests=(_CATCH_UP + "transaction_runs_after_the_due_timers_of_its_objects_and_does_not_roll_them_back",),
    ),
)
