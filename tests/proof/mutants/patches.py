"""A mutant for each condition of healing by the rows that changed."""

from mutants.mutant import Mutant

STORE, CHANGES, PATCHES = "classes/store.py", "classes/changes.py", "classes/keyed/patches.py"
HEALING, DONOR = "replica/agreement/healing.py", "replica/snapshots/donor.py"
TESTS = ("tests/replica/agreement/test_patches.py", "tests/classes/keyed/test_keyed_disk.py")

MUTANTS = (
    Mutant(
        "patch: has no rows", PATCHES, "Patches.loading", "store.upsert(table, rows)", "pass", deployments="patches"
    ),
    *(
        Mutant(f"patch: {name}", *fields, tests=TESTS)
        for name, *fields in (
            ("keeps own changes", STORE, "Store.undo", 'self.run("ROLLBACK")', 'self.run("COMMIT")'),
            ("misses deletions", STORE, "Store.delete", "self.changes.keys[table].add(key)", "pass"),
            ("keeps deleted rows", PATCHES, "Patches.loading", "store.delete(table, name)", "pass"),
            (
                "precedes the comparison",
                "classes/keyed/machine.py",
                "KeyedMachine._head",
                "self._steps.passed()",
                "True",
            ),
            ("trusts doubtful rows", PATCHES, "Patches.fits", "changes.includes(own)", "True"),
            ("has a forgotten base", CHANGES, "Changes.since", "return None", "return found"),
            ("follows equal code", HEALING, "Healing._find_base", "verifier.wary_until", "False"),
            ("is not saved", HEALING, "Healing.save", "self._compaction.want_checkpoint()", "pass"),
            ("is not recorded", HEALING, "Healing.save", "index > self._record.last", "False"),
            ("passes a skip", DONOR, "has_skip", "verdict == SKIP", "False"),
            ("has no bound", DONOR, "Donor._stepped", "patch.making.taken", "0"),
        )
    ),
)
