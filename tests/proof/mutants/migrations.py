"""Mutants of the rule Migrate: new code runs on a state that is not migrated, or calls fail in a rollout."""

from mutants.mutant import Mutant

_KILLS = (
    "tests/proof/test_killed_migrations.py"
    "::test_migration_rollout_with_kills_needs_no_old_code_and_never_exposes_refused_writes",
)

MUTANTS = (
    Mutant(
        "migrate: no step counts as pending",
        "classes/machine.py",
        "",
        "return self._pending_steps.exist_for(version, self.state.rules.declares_served_versions)",
        "return False",
        deployments="migrations",
    ),
    Mutant(
        "migrate: new code decides the calls that it inherits",
        "classes/machine.py",
        "",
        "if self._withholds_methods() or ",
        "if ",
        deployments="migrations",
    ),
    Mutant(
        "migrate: new code answers queries",
        "classes/machine.py",
        "",
        "raise NotMigrated(str(self._pending(name)))",
        "return",
        deployments="migrations",
    ),
    Mutant(
        "migrate: a leader with new code takes calls",
        "replica/agreement/sealer.py",
        "Sealer._restrict_for_migration",
        "else:\n            leadership.open_term = 0",
        "else:\n            return False",
        deployments="migrations",
    ),
    Mutant(
        "migrate: the last old leader stops before its state is copied",
        "replica/agreement/departure.py",
        "Departure",
        "return not self._has_passed_on_state()",
        "return False",
        deployments="migrations",
    ),
    Mutant(
        "migrate: the wait for a member never ends",
        "replica/classes/migration.py",
        "Migration.wait",
        "now > self._ends_at",
        "False",
        deployments="migrations",
    ),
    Mutant(
        "migrate: an inherited call keeps the followers unready",
        "replica/agreement/agreement.py",
        "Agreement._last_decided",
        "min(seals.sealed, self._confirmed_index)",
        "self._confirmed_index",
        tests=(
            "tests/replica/agreement/test_pending_migration.py"
            "::test_node_becomes_ready_while_an_inherited_call_waits_for_the_migration",
        ),
    ),
    Mutant(
        "migrate: no member is waited for",
        "replica/classes/migration.py",
        "Migration.wait",
        "now + self._wait_us",
        "now",
        deployments="migrations",
    ),
    Mutant(
        "migrate: a stop cancels the hand-over of the old code",
        "node/shutdown.py",
        "Shutdown._catch_up",
        "raft.transferee is not None",
        "False",
        deployments="migrations",
    ),
    Mutant(
        "migrate: a stopping leader leaves calls to the new code",
        "node/shutdown.py",
        "Shutdown._has_left",
        "driver.agreement.sealer.close()",
        "pass",
        deployments="migrations",
    ),
    Mutant(
        "save first: the last old voter seals before it has saved",
        "replica/agreement/sealer.py",
        "Sealer",
        "early_save.delays_seal(index, now)",
        "False",
        tests=_KILLS,
    ),
    Mutant(
        "save first: a state without a seal is backed up",
        "replica/snapshots/compaction.py",
        "Compaction.agreed_snapshot",
        "proven = self.proven()",
        "proven = NEVER",
        tests=_KILLS,
    ),
)
