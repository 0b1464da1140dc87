"""A mutant for each condition of healing by the rows that changed."""

from mutants.mutant import Mutant

STORE, PATCHES, HEALING = "classes/store/store.py", "classes/keyed/patches.py", "replica/agreement/resync.py"
ROW_FILE = "classes/store/row_file.py"
LOADING, DONOR = (PATCHES, "Patches.loading"), "replica/classes/patch_source.py"
GROUP, DISK = "tests/replica/agreement/test_patches.py::test_", "tests/classes/keyed/test_keyed_disk.py::test_"

MUTANTS = (
    Mutant("patch: has no rows", *LOADING, "store.upsert(table, row)", "pass", deployments="patches"),
    *(
        Mutant(f"patch: {name}", *fields, tests=(test,))
        for test, mutants in {
            DISK + "incremental_snapshot_makes_a_randomly_diverged_replica_equal_to_the_sender": (
                ("keeps own changes", STORE, "Store.undo", "self._memtable = Memtable()", "pass"),
                ("keeps spilled changes", ROW_FILE, "RowFile.undo", 'self.run("ROLLBACK")', 'self.run("COMMIT")'),
                ("misses deletions", ROW_FILE, "RowFile.write", "update(rows)", "update(filter(rows.get, rows))"),
                ("keeps deleted rows", *LOADING, "store.delete(table, name)", "pass"),
            ),
            DISK + "incremental_snapshot_cannot_start_from_a_checkpoint_with_rows_that_lack_a_schema": (
                (
                    "is too early",
                    "classes/keyed/machine.py",
                    "KeyedMachine._head",
                    "self._class_changes.passed()",
                    "True",
                ),
            ),
            DISK + "list_of_keys_changed_since_a_checkpoint_is_available_only_for_recent_checkpoints": (
                ("has a forgotten base", "classes/store/changes.py", "Changes.since", "return None", "return found"),
            ),
            GROUP + "full_snapshot_is_copied_if_a_checkpointed_row_differs_outside_the_patch": (
                ("trusts doubtful rows", PATCHES, "Patches.fit", "changes.includes(own)", "True"),
            ),
            DISK + "patch_that_would_leave_other_rows_than_the_sources_must_be_verified": (
                ("trusts any sum", PATCHES, "Patches.fit", "row_sum == head.get(_ROW_SUM)", "True"),
            ),
            GROUP + "full_snapshot_is_copied_if_a_replica_diverges_with_identical_code": (
                ("follows equal code", HEALING, "Resync._find_base", "verifier.distrust_until", "False"),
            ),
            GROUP + "patched_state_is_checkpointed_immediately": (
                ("is not saved", HEALING, "Resync.save", "self._compaction.want_checkpoint()", "pass"),
                ("is not recorded", HEALING, "Resync.save", "index > self._record.last", "False"),
            ),
            GROUP + "full_snapshot_is_copied_if_the_patch_would_span_a_skipped_entry": (
                ("passes a skip", DONOR, "has_skip", "verdict == SKIP", "False"),
            ),
            GROUP + "full_snapshot_is_copied_if_the_patch_would_exceed_its_size_limit": (
                ("has no bound", DONOR, "PatchSource._end_step", "patch.making.taken", "0"),
            ),
        }.items()
        for name, *fields in mutants
    ),
)
