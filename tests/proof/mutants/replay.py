"""Mutants of the record of outcomes, of clean stops and of skipped entries."""

from mutants.mutant import Mutant

_REPLAY = "tests/replica/apply/test_replay.py::test_"
_SKIPS = "tests/replica/test_skips.py::test_"
DIFFERS = (_REPLAY + "replay_with_different_outcomes_stops_the_replica_before_any_read_or_snapshot",)
LOST_MARK = (_SKIPS + "follower_that_lost_its_mark_and_saved_the_skipped_write_copies_the_state_before_any_read",)
RESTARTS = (_SKIPS + "replicas_that_skipped_an_entry_do_not_diverge_if_all_restart_before_its_seal",)

MUTANTS = (
    Mutant(
        "changed outcome accepted",
        "replica/apply/replay.py",
        "Replay._compare",
        "not self._accepts",
        "False",
        tests=DIFFERS,
    ),
    Mutant(
        "snapshot of an unverified replay",
        "replica/snapshots/compaction.py",
        "Compaction._is_snapshot_due",
        "self._replay.until",
        "0",
        tests=(_REPLAY + "no_snapshot_is_made_before_the_replay_is_verified",),
    ),
    Mutant(
        "read during a replay",
        "base/statuses.py",
        "",
        "Status.REPLAYING: _ALL ^ May.ANSWER",
        "Status.REPLAYING: _ALL",
        faults=("crash",),
    ),
    Mutant(
        "record believed after a power loss",
        "storage/outcomes.py",
        "Outcomes._load",
        "writer_boot == self._file.boot_of_host()",
        "True",
        tests=(_REPLAY + "stale_reads_need_a_leader_after_a_power_loss_truncates_the_file_of_recorded_outcomes",),
    ),
    Mutant(
        "entry skipped without all members",
        "replica/skips.py",
        "Skips.turn",
        "if not self._missing():",
        "if True:",
        tests=(_SKIPS + "nothing_is_skipped_while_a_member_is_missing",),
    ),
    Mutant(
        "skipped entry executed in silence",
        "replica/skips.py",
        "Skips.has_executed",
        "< index <= applier.applied",
        "< index <= 0",
        tests=(_SKIPS + "member_replaying_the_whole_log_also_skips_a_skipped_entry_or_stops_if_it_executed_it",),
    ),
    Mutant(
        "saved state keeps a skipped write",
        "replica/agreement/verifier.py",
        "Verifier._check_skips",
        "verdict == SKIP",
        "False",
        tests=LOST_MARK,
    ),
    Mutant(
        "state machine's files keep a skipped write",
        "replica/agreement/verifier.py",
        "Verifier._was_executed",
        "self._skips.was_persisted_undecided(index)",
        "False",
        tests=LOST_MARK,
    ),
    Mutant(
        "skipped entry in the state machine's files counts as executed",
        "replica/skips.py",
        "Skips.was_persisted_undecided",
        "index not in self._known_at_startup",
        "True",
        tests=RESTARTS,
    ),
    Mutant(
        "restart trusts files with a skipped write",
        "replica/skips.py",
        "Skips.scan",
        "self._applier.abilities.on_disk",
        "False",
        tests=(_SKIPS + "running_follower_that_executed_a_skipped_write_stops_and_drops_the_write_after_a_restart",),
    ),
    Mutant(
        "edited code replays without a digest",
        "replica/agreement/edited_replay.py",
        "EditedReplay._has_old_change",
        "index <= self._last_stored or log.term_at(index) < self._first_term",
        "False",
        tests=(
            "tests/replica/agreement/test_edited_replay.py::test_edited_code_is_refused_until_the_old_code_has_saved_a_snapshot",
        ),
    ),
    Mutant(
        "edited code replays the entries that it missed",
        "replica/agreement/edited_replay.py",
        "EditedReplay._has_old_change",
        " or log.term_at(index) < self._first_term",
        "",
        tests=(
            "tests/replica/agreement/test_edited_replay.py::test_member_that_missed_the_write_does_not_replay_it_for_the_others",
        ),
    ),
    Mutant(
        "edited code is refused for the entries of an earlier release",
        "replica/agreement/edited_replay.py",
        "EditedReplay.is_unproven",
        "self._applier.sessions.protocol.version < REFUSES_EDITED_REPLAYS",
        "False",
        tests=(
            "tests/replica/agreement/test_edited_replay.py::test_edited_code_still_replays_what_an_earlier_release_has_logged",
        ),
    ),
    Mutant(
        "another Python counts as an edit",
        "machine/fingerprint.py",
        "is_edit_of",
        "return is_same_python and ",
        "return ",
        tests=(
            "tests/replica/agreement/test_edited_replay.py::test_unchanged_code_replays_with_another_python_or_host",
        ),
    ),
    Mutant(
        "another host counts as an edit",
        "machine/fingerprint.py",
        "is_edit_of",
        "code.plain()[0] != other.plain()[0]",
        "code.id != other.id",
        tests=(
            "tests/replica/agreement/test_edited_replay.py::test_unchanged_code_replays_with_another_python_or_host",
        ),
    ),
)
