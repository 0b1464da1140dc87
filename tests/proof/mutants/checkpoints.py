"""A mutant for each condition of a checkpoint."""

from mutants.mutant import Mutant

LAST = "replica/snapshots/checkpoints.py", "Checkpoints.last"
RESUME = "replica/startup.py", "resume"
COMPACTION, VERIFIER = "replica/snapshots/compaction.py", "replica/agreement/verifier.py"

MUTANTS = tuple(
    Mutant(f"checkpoint: {name}", *fields, tests=("tests/replica/snapshots/test_checkpoints.py",))
    for name, *fields in (
        ("has the seals of other code as its own", *LAST, "reader.agreement[:SHARED_FIELDS]", "reader.agreement"),
        ("of another log", *LAST, "self._raft.log.checksum_at(index) != checksum", "False"),
        ("of a diverged state", *RESUME, "replay.record.diverged", "False"),
        ("with a skipped entry", *RESUME, "verdict == SKIP", "False"),
        ("hides a later skip", "replica/skips.py", "Skips._has_executed", "max(loaded,", "max(applier.loaded,"),
        ("beyond the commit index", *RESUME, "context.raft.resume(index)", "pass"),
        ("overtakes a snapshot", COMPACTION, "Compaction._may_checkpoint", "self._pinned_index", "0"),
        ("at a stop, overtakes a snapshot", COMPACTION, "Compaction._ends_with_checkpoint", "self._pinned_index", "0"),
        ("none at a stop", COMPACTION, "Compaction._ends_with_checkpoint", "self._steps.is_urgent", "False"),
        ("the last is not durable", LAST[0], "Checkpoints.job", "applier.machine.store.sync()", "pass"),
        (
            "no snapshot follows an edit",
            VERIFIER,
            "Verifier.snapshot_if_inherited",
            "self._compaction.want(index)",
            "pass",
        ),
        ("none before a capture", COMPACTION, "Compaction._begin_capture", "save_checkpoint is not None", "False"),
        (
            "none when idle",
            COMPACTION,
            "Compaction.turn",
            "turn(now):\n            self.due_from = 0",
            "turn(now): pass",
        ),
        ("forgets its own seal", VERIFIER, "Verifier.checkpoint", "self._own_seal", "0"),
        ("forgets the last code", VERIFIER, "Verifier.checkpoint", "self.seals.code", "NO_CODE"),
    )
)
