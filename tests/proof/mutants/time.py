"""Planted bugs of logged time and waiting queries."""

from mutants.mutant import Mutant

APPLIER = "replica/apply/applier.py"
TICKS = "replica/leader/ticks.py"
WAITS = "replica/requests/waits.py"

MUTANTS = (
    Mutant(
        "logged time without the maximum",
        "core/sessions.py",
        "Sessions.take_tick",
        "max(tick.time_us, self.tick.time_us)",
        "tick.time_us",
        faults=("rival_ticks", "crash_at_due"),
    ),
    Mutant(
        "an alarm rings when its tick is proposed",
        TICKS,
        "Ticks._append",
        "self._time_us = time_us",
        "self._time_us = time_us\n"
        "        self._applier._apply_tick(self._index, raft.log.entries(self._index, self._index + 1)[0][2])",
        faults=("rival_ticks", "crash_at_due"),
    ),
    Mutant(
        "a replica ticks by its own clock",
        APPLIER,
        "Applier._apply_tick",
        "context = self.ticks.context",
        "context = self.ticks.context\n"
        "        if Protocol.in_tick(payload) is None:\n"
        "            payload = self._clock().to_bytes(8, 'little') + payload[8:]",
        faults=("clock_drift",),
    ),
    Mutant(
        "the seed is drawn when an entry is applied",
        "machine/apply_context.py",
        "ApplyContext.set_tick",
        "self.version = tick",
        "self.version = *tick[:2], random.randbytes(8), tick.version",
        faults=("wall_jump",),
    ),
    Mutant(
        "a quiesced group forgets its alarm",
        TICKS,
        "Ticks._due",
        "if raft.role != LEADER",
        "if raft.quiesced or raft.role != LEADER",
        faults=("quiet_wanted", "wall_jump"),
    ),
    Mutant(
        "the topics of an earlier batch are lost",
        "replica/apply/transition_applier.py",
        "TransitionApplier.flush_batch",
        "context = self._context",
        "context = self._context\n            context.take_touched()",
        faults=("node_burst", "wall_jump"),
    ),
    Mutant(
        "a touched query is parked again without a look",
        WAITS,
        "Waits.touch",
        "self._ask_again(query)",
        "self._park(taken := self._unpark(query), taken.wait)",
        faults=("wall_jump",),
    ),
    Mutant(
        "the first look of a waiting query is stale",
        WAITS,
        "Waits.wait",
        "STALE if is_current else LINEARIZABLE",
        "STALE",
        faults=("parked_deposed", "isolate"),
    ),
    Mutant(
        "queries stay parked on a replica that knows its divergence",
        "replica/driver.py",
        "Driver._handle_changes",
        "self.waits.refuse(self.replica_status.refusal)",
        "pass",
        tests=("tests/replica/agreement/test_agreement.py::test_diverged_replica_fails_its_waiting_queries",),
    ),
    Mutant(
        "parked queries are forgotten when a snapshot is installed",
        "replica/execution.py",
        "Execution._end_load",
        "self._waits.touch_all()",
        "pass",
        tests=(
            "tests/replica/leader/test_logged_time.py::test_a_waiting_query_is_answered_after_a_snapshot_was_installed",
        ),
    ),
    Mutant(
        "a look at a busy state machine has no end",
        WAITS,
        "Waits._run",
        "max(query.first_deadline(), self._raft.now + self._patience_us)",
        "1 << 62",
        tests=("tests/replica/leader/test_logged_time.py::test_a_waiting_query_ends_although_the_state_machine_hangs",),
    ),
    Mutant(
        "refused proposals append ticks",
        "replica/requests/proposals.py",
        "Proposals.append_all",
        " and free_bytes >= 0 and free_entries > 0",
        "",
        tests=("tests/replica/leader/test_logged_time.py::test_refused_proposals_append_no_ticks",),
    ),
)
