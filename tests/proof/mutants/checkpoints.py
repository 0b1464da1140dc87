"""A mutant for each condition of a checkpoint."""

from mutants.mutant import Mutant

LAST = "replica/classes/checkpoints.py", "Checkpoints.last"
RESUME = "replica/startup.py", "resume"
COMPACTION, VERIFIER = "replica/snapshots/compaction.py", "replica/agreement/verifier.py"

MUTANTS = tuple(
    Mutant(f"checkpoint: {name}", *fields, tests=("tests/replica/snapshots/test_checkpoints.py",))
    for name, *fields in (
        ("has the seals of other code as its own", *LAST, "reader.agreement[:SHARED_FIELDS]", "reader.agreement"),
        ("of another log", *LAST, "self._raft.log.checksum_at(index) != checksum", "False"),
        ("of a diverged state", *RESUME, "replay.record.diverged", "False"),
        ("with a skipped entry", *RESUME, "verdict == SKIP", "False"),
        ("hides a later skip", "replica/skips.py", "Skips.has_executed", "max(loaded,", "max(applier.loaded,"),
        ("beyond the commit index", *RESUME, "context.raft.resume(index)", "pass"),
        ("overtakes a snapshot", COMPACTION, "Compaction._may_checkpoint", "self._pinned_index", "0"),
        ("at a stop, overtakes a snapshot", COMPACTION, "Compaction._ends_with_checkpoint", "self._pinned_index", "0"),
        ("none at a stop", COMPACTION, "Compaction._ends_with_checkpoint", "self._steps.is_urgent", "False"),
        ("the last is not durable", LAST[0], "Checkpoints.job", "applier.keyed.store.finish_batch()", "pass"),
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
        ("forgets its own seal", VERIFIER, "Verifier.checkpoint", "self.own_seal", "0"),
        ("forgets the last code", VERIFIER, "Verifier.checkpoint", "self.seals.code", "NO_CODE"),
    )
)

STORE, CHECKPOINTS = "classes/store/store.py", LAST[0]
MUTANTS += tuple(
    Mutant(f"row writer: {name}", *fields, tests=(test,))
    for test, mutants in {
        "tests/replica/snapshots/test_row_writer.py": (
            ("counts a lost batch", CHECKPOINTS, "Checkpoints.end_job", "unfinished.batch.is_durable()", "True"),
            ("hides a full disk", STORE, "Store.finish_batch", "self.file.check()", "pass"),
            ("fails a read", STORE, "Store._check_readable", "self.frozen is None", "True"),
            ("has no bound", STORE, "Store.change", "size > self._most_bytes", "False"),
            ("forgets the frozen bytes", STORE, "Store.change", "size += self.frozen.memtable.size", "pass"),
            ("never hurries", STORE, "Store.needs_batch", "self._memtable.size", "0"),
            ("stalls a snapshot", COMPACTION, "Compaction._is_due_beside_writer", "!= writing_index", ">= 0"),
            ("encodes all at once", COMPACTION, "Compaction.begin", "checkpoints.needs_preparation()", "False"),
        ),
        "tests/classes/keyed/test_store.py": (
            ("misses frozen rows", STORE, "Store.find", "self.frozen is not None", "False"),
            ("misses spilled rows", STORE, "Store._read", "self.frozen.follows_spill", "False"),
            ("scans hidden rows", STORE, "Store._scan_older", "position[-1] not in changed_rows", "True"),
            ("scans rows twice", STORE, "Store._scan_older", "position[-1] not in frozen_rows", "True"),
            ("keeps old shortcuts", STORE, "Store.freeze", "self._shortcuts.clear()", "pass"),
            ("has no shortcuts", STORE, "Store._first_older", "self._shortcuts.get((table, low), low)", "low"),
            ("captures an earlier batch", STORE, "Store.capture", " or self._memtable.size", ""),
        ),
    }.items()
    for name, *fields in mutants
)
