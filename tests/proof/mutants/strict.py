"""Mutants of sealing before answering, and of skipping a call that exhausts the stack."""

from mutants.mutant import Mutant

VERIFIER, ROUTINE = "replica/agreement/verifier.py", "replica/agreement/routine.py"
FAILURE, THROTTLE = "replica/failure.py", "replica/leader/throttle.py"
EXHAUSTION = "replica/exhaustion.py"
_ABORTS = "tests/classes/test_aborts.py::test_"
_STRICT = "tests/replica/agreement/test_strict.py::test_"
_CALLS = "tests/replica/test_exhausting_calls.py::test_"
_SUCCESSOR = "deposed_leader_follows_its_successors_decision_on_a_call"
FAILOVER = (_STRICT + "failover_to_hosts_that_compute_another_outcome_does_not_undo_an_acknowledged_write",)
DEPOSED = (_CALLS + "deposed_leader_that_has_executed_a_skipped_call_never_shows_its_result",)
LOOP = (_CALLS + "caller_that_repeats_an_exhausting_call_causes_few_reloads_and_delays_no_other_caller",)

MUTANTS = (
    Mutant(
        "strict: application code is trusted",
        VERIFIER,
        "Verifier.is_strict",
        "not self.identity.is_portable",
        "False",
        tests=FAILOVER,
    ),
    Mutant(
        "strict: a part without a value is trusted",
        "machine/identity.py",
        "Identity.is_portable",
        " and self.used <= self._parts.keys()",
        "",
        tests=(_STRICT + "stable_machine_waits_for_seals_from_the_first_use_of_a_part_without_a_value",),
    ),
    Mutant(
        "strict: other results are tolerated without a digest",
        VERIFIER,
        "Verifier._matches",
        " or is_unconfirmed",
        "",
        tests=FAILOVER,
    ),
    Mutant(
        "strict: a new leader waits for the failed one",
        "replica/agreement/sealer.py",
        "Sealer._has_heard_all",
        "if may_hurry and",
        "if False and",
        tests=(_STRICT + "new_leader_does_not_wait_for_a_report_from_the_failed_one",),
    ),
    Mutant(
        "routine: a seal is believed",
        ROUTINE,
        "Routine._match",
        " or own_results != results or own_digest != digest",
        " or (own_orders := orders) is None",
        tests=(_STRICT + "follower_that_matches_several_seals_at_once_notices_a_difference_in_any_of_them",),
    ),
    Mutant(
        "routine: a write that precedes the last seal gets none",
        ROUTINE,
        "Routine._awaits_own_seal",
        "self._scanned",
        "self._trail.changed",
        tests=(_STRICT + "write_that_is_logged_before_the_seal_of_another_is_answered_without_waiting_for_a_timer",),
    ),
    Mutant(
        "skip: the leader keeps half of the call",
        "replica/apply/applier.py",
        "Applier.load",
        "self._snapshots.restore(reader)",
        "pass",
        tests=(_CALLS + "calls_in_the_same_batch_as_an_exhausting_call_take_effect_once",),
    ),
    Mutant(
        "skip: a follower stops at a sealed call",
        EXHAUSTION,
        "Exhaustion.recovers",
        "first <= sealed and self._reports.others()",
        "False",
        tests=(_CALLS + "acknowledged_call_stays_on_followers_whose_stack_it_exhausts",),
    ),
    Mutant(
        "skip: beside an earlier release",
        EXHAUSTION,
        "Exhaustion._rule_out",
        "< SKIPS_EXHAUSTING_CALLS",
        "< 0",
        tests=(_CALLS + "exhausting_call_is_not_skipped_while_a_member_runs_an_earlier_release",),
    ),
    Mutant(
        "skip: a former leader keeps the skipped call",
        "replica/skips.py",
        "Skips.overruled",
        "verdict == SKIP and",
        "False and",
        tests=DEPOSED,
    ),
    Mutant(
        "skip: the leader has no snapshot to reload",
        VERIFIER,
        "Verifier._awaits_restore_point",
        "self._compaction.want(1)",
        "pass",
        tests=(_CALLS + "leader_takes_a_snapshot_before_the_first_write_only",),
    ),
    *(
        Mutant(f"abort: {name}", *place, deployments="halfway")
        for name, *place in (
            ("is not logged", "replica/execution.py", "Execution._answer", "applier.aborts.found", "False"),
            ("is not read", "replica/skips.py", "Skips.scan", "self.aborts.read(first, raft.commit)", "pass"),
            (
                "shifts random numbers",
                "classes/execution.py",
                "Executor._run_call",
                "shared_random is not None",
                "False",
            ),
        )
    ),
    *(
        Mutant(f"abort: {name}", "replica/skips.py", "Skips.overruled", *change, tests=(_ABORTS + _SUCCESSOR,))
        for name, *change in (
            ("a former leader keeps its own", "self.aborts.has_lost_own()", "False"),
            ("a former leader misses its successor's", ", *self.aborts.unread(first))", ",)"),
        )
    ),
    Mutant(
        "abort: an incomplete rollback is trusted",
        "classes/execution.py",
        "Executor._run_call",
        " or not state.is_intact",
        "",
        tests=(_ABORTS + "timer_that_exhausts_the_bookkeeping_is_kept_as_failed_after_a_reload",),
    ),
    Mutant(
        "skip: each call of a run costs a reload",
        EXHAUSTION,
        "Exhaustion._plan_scouting",
        "bool(self._suspects)",
        "False",
        tests=(_CALLS + "exhausting_calls_of_one_caller_share_a_reload_and_spare_the_calls_between",),
    ),
    Mutant(
        "skip: another caller is judged on a half-changed state",
        EXHAUSTION,
        "Exhaustion._plan_scouting",
        "== caller",
        "is not None",
        tests=(_CALLS + "call_of_another_caller_is_never_skipped_for_a_half_changed_state",),
    ),
    Mutant("throttle: the same call", THROTTLE, "Throttle.refusal", "skip.digest == digest", "False", tests=LOOP),
    Mutant("throttle: the same session", THROTTLE, "Throttle.refusal", "skip.is_repeated and", "False and", tests=LOOP),
)
