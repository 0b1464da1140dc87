"""A mutant for each condition of a checkpoint."""

from mutants.mutant import Mutant

LAST = "replica/snapshots/checkpoints.py", "Checkpoints.last"
COVERS = "replica/apply/replay.py", "Replay.covers"
RESUME = "replica/startup.py", "resume"
COMPACTION, VERIFIER = "replica/snapshots/compaction.py", "replica/agreement/verifier.py"

MUTANTS = tuple(
    Mutant(f"checkpoint: {name}", *fields, tests=("tests/replica/snapshots/test_checkpoints.py",))
    for name, *fields in (
        ("of other code", *LAST, "code != self._code.id", "False"),
        ("of another log", *LAST, "self._raft.log.checksum_at(index) != checksum", "False"),
        ("beyond the record", *COVERS, "index <= min(self.until, self._committed)", "True"),
        ("of a diverged state", *COVERS, "not self.record.diverged", "True"),
        ("with a skipped entry", *RESUME, "verdict == SKIP", "False"),
        ("hides a later skip", "replica/skips.py", "Skips.scan", "max(loaded,", "max(applier.loaded,"),
        ("beyond the commit index", *RESUME, "replay.resume()", "pass"),
        ("overtakes a snapshot", COMPACTION, "Compaction._may_checkpoint", "self._pinned_index", "0"),
        ("none before a capture", COMPACTION, "Compaction.begin", "checkpoint is not None", "False"),
        ("none when idle", COMPACTION, "Compaction.turn", "self.due_from = 0", "pass"),
        ("forgets its own seal", VERIFIER, "Verifier.checkpoint", "self._own_seal", "0"),
        ("forgets the last code", VERIFIER, "Verifier.checkpoint", "self.seals.code", "NO_CODE"),
    )
)
