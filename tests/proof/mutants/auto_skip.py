"""Bugs with which `auto_skip` would discard an acknowledged write, or discard writes forever."""

from mutants.mutant import Mutant

_AUTO_SKIP = "replica/auto_skip.py"
_TESTS = "tests/replica/test_auto_skip.py::test_"

MUTANTS = (
    Mutant(
        "auto_skip marks an entry with an incomplete record",
        _AUTO_SKIP,
        "Marker._obstacle",
        "if not record.is_complete:",
        "if False:",
        deployments="auto-skip",
    ),
    Mutant(
        "auto_skip ignores a member that was replaced after the entry",
        _AUTO_SKIP,
        "SkipGuard.doubt",
        "self._removed_after(index)",
        "[]",
        deployments="auto-skip",
    ),
    Mutant(
        "auto_skip ignores a removal that was still uncommitted",
        _AUTO_SKIP,
        "SkipGuard.doubt",
        "if departed and",
        "if False and",
        deployments="auto-skip",
    ),
    Mutant(
        "auto_skip accepts the proof of a removal from an earlier term",
        _AUTO_SKIP,
        "SkipGuard.doubt",
        "self._proofs.get(self._raft.log.term_at(index), NEVER)",
        "min(self._proofs.values(), default=NEVER)",
        tests=(
            _TESTS + "a_write_is_not_skipped_if_a_removed_member_without_auto_skip_was_elected_again_and_logged_it",
        ),
    ),
    Mutant(
        "a leader with auto_skip accepts writes although its loss would not be a removal",
        "replica/leader/leadership.py",
        "Leadership.takes_proposals",
        "if self.needs_directory and",
        "if False and",
        tests=(
            _TESTS + "a_removed_member_that_is_elected_again_does_not_acknowledge_the_retry_of_a_skipped_write",
            _TESTS + "a_leader_logs_its_data_directory_before_it_accepts_a_write",
        ),
    ),
    Mutant(
        "auto_skip lets a former member execute entries",
        "replica/skips.py",
        "Skips.last_allowed",
        "self._guard is None",
        "True",
        tests=(_TESTS + "a_removed_member_that_is_added_again_does_not_execute_a_write_whose_skip_is_uncommitted",),
    ),
    Mutant(
        "auto_skip trusts a record that is behind a checkpoint",
        "replica/apply/replay.py",
        "Replay.catch_up",
        "self._auto_skip and",
        "False and",
        tests=(_TESTS + "a_write_that_only_a_checkpoint_shows_as_executed_is_not_skipped",),
    ),
    Mutant(
        "auto_skip trusts a record after the loss of a snapshot",
        "replica/apply/replay.py",
        "Replay.__init__",
        "self._auto_skip and",
        "False and",
        tests=(_TESTS + "a_write_is_not_skipped_if_the_snapshot_that_shows_it_is_corrupted",),
    ),
    Mutant(
        "auto_skip marks an entry while it rebuilds a corrupt state",
        _AUTO_SKIP,
        "Marker._obstacle",
        "self._context.damage.is_rebuilding()",
        "False",
        tests=(_TESTS + "a_write_is_not_skipped_if_the_checkpoint_that_shows_it_is_corrupted",),
    ),
    Mutant(
        "auto_skip skips a sealed entry",
        _AUTO_SKIP,
        "SkipGuard.is_sealed",
        "seal.sums.index >= index",
        "False",
        tests=(_TESTS + "write_with_a_sealed_outcome_is_kept_even_if_every_member_agrees_to_skip_it",),
    ),
    Mutant(
        "auto_skip counts the hold of an earlier process",
        _AUTO_SKIP,
        "SkipGuard.stamp",
        "self._raft.term, self._context.node.nonce_of(id)",
        "0, 0",
        tests=(_TESTS + "agreement_to_skip_does_not_count_after_its_member_restarts_without_the_skip_mark",),
    ),
    Mutant(
        "auto_skip holds without a durable mark",
        _AUTO_SKIP,
        "Marker._prepare_reload",
        "if not record.rewrite():",
        "if False:",
        tests=(_TESTS + "replica_stops_if_it_cannot_write_its_skip_mark_to_disk",),
    ),
    Mutant(
        "auto_skip reports a doubtful hold to a leader without the setting",
        "replica/skips.py",
        "Skips.turn",
        "doubt and now <",
        "False and now <",
        tests=(_TESTS + "skip_blocked_by_a_removal_proceeds_only_once_all_members_restart_without_auto_skip",),
    ),
    Mutant(
        "auto_skip has no rate limit",
        _AUTO_SKIP,
        "Marker._obstacle",
        ">= _MAX_SKIPS",
        "< 0",
        tests=(_TESTS + "the_replicas_stop_once_ten_recent_entries_were_skipped_even_after_a_restart",),
    ),
)
