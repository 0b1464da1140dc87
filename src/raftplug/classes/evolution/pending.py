"""Tells whether a class has a `migrate` *pending* for a state, so that its methods must not run on that state.

A method that expects cents, and runs on euros, stores a value that `migrate` then converts a second time.  Nothing in
its code shows that.  So every step of `migrate` counts, unless it is empty, or the author has provided for the earlier
state by testing `logged.version()`.  In doubt a step counts, which costs only a pause.

`replica/agreement/migration.py` keeps the group serving meanwhile.
"""

from __future__ import annotations

from raftplug.classes.definition import Definition
from raftplug.classes.evolution.migration_steps import EMPTY, MigrationSteps
from raftplug.classes.evolution.own_code import OwnCode
from raftplug.classes.evolution.usage import Mentions


class PendingSteps:
    """Judges the steps of one class's `migrate`."""

    def __init__(self, definition: Definition, code: OwnCode) -> None:
        self._definition = definition
        self._code = code
        self._steps = MigrationSteps(code.kind)
        self._by_version: dict[int, bool] = {}

    def exist_for(self, version: int) -> bool:
        """Return whether the methods must wait until a state of this version is migrated."""
        if version not in self._by_version:
            self._by_version[version] = any(map(self._counts, range(version, self._definition.version)))
        return self._by_version[version]

    def _counts(self, old_version: int) -> bool:
        return self._steps.fingerprint(old_version) != EMPTY and not self._is_provided_for(old_version + 1)

    def _is_provided_for(self, version: int) -> bool:
        """Return whether the class tests for a version, in each method that may write what `migrate` uses."""
        usage = self._code.usage
        if not self._tests_for(version, usage.methods):
            return False
        for method in usage.method_names.difference(self._definition.reads):
            functions = usage.reached([method])
            is_affected = any(usage.migrates(name) for mentions in functions for name in mentions.names)
            if is_affected and not self._tests_for(version, functions):
                return False
        return True

    def _tests_for(self, version: int, functions: list[Mentions]) -> bool:
        """Return whether one of these functions tells a version from the one before it."""
        tests = [mentions for mentions in functions if mentions.checks_version()]
        if self._definition.version == 2:
            return bool(tests)  # No test can be left over from an earlier migration.
        return any(version in mentions.versions for mentions in tests)
