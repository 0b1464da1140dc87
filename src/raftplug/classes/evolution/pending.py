"""Tells whether a class has a `migrate` *pending* for a state, so that its methods must not run on that state.

A method that expects cents, and runs on euros, stores a value that `migrate` then converts a second time.  Nothing in
its code shows that.  So every step of `migrate` counts, unless it is empty, or the author has provided for the earlier
state by testing `logged.version()`.  In doubt a step counts, which costs only a pause.

`replica/agreement/migration.py` keeps the group serving meanwhile.
"""

from __future__ import annotations

from types import CodeType, FunctionType

from raftplug.classes.definition import Definition
from raftplug.classes.evolution.migration_steps import EMPTY, MigrationSteps, function_in, parsed
from raftplug.classes.evolution.own_code import OwnCode
from raftplug.classes.evolution.usage import Mentions
from raftplug.classes.evolution.version_tests import VersionTests


class PendingSteps:
    """Judges the steps of one class's `migrate`."""

    def __init__(self, definition: Definition, code: OwnCode) -> None:
        self._definition = definition
        self._code = code
        self._steps = MigrationSteps(code.kind)
        self._by_version: dict[int, bool] = {}
        functions = code.usage.methods if any(each.checks_version() for each in code.usage.methods) else []
        replaced = _replaced_methods(code.kind, functions) if functions else set()
        # The source is read now, because a deployment may replace the files later.
        self._trees = {each: parsed(each.code) for each in functions if each.code not in replaced}

    def exist_for(self, version: int) -> bool:
        """Return whether the methods must wait until a state of this version is migrated."""
        if version not in self._by_version:
            self._by_version[version] = any(map(self._counts, range(version, self._definition.version)))
        return self._by_version[version]

    def _counts(self, old_version: int) -> bool:
        return self._steps.fingerprint(old_version) != EMPTY and not self._is_provided_for(old_version + 1)

    def _is_provided_for(self, version: int) -> bool:
        """Return whether each writer of what `migrate` uses tests for a version, and no use of a change is in doubt."""
        usage = self._code.usage
        if not self._tests_for(version, usage.methods):
            return False
        for method in usage.method_names.difference(self._definition.reads):
            functions = usage.reached([method])
            is_affected = any(usage.migrates(name) for mentions in functions for name in mentions.names)
            if is_affected and not self._tests_for(version, functions):
                return False
        changed = self._steps.changed_names(version - 1)
        if changed is None:
            return self._only_selects_a_name()
        if any(tree is None and mentions.names & changed for mentions, tree in self._trees.items()):
            return False
        trees = [tree for tree in self._trees.values() if tree is not None]
        return VersionTests(trees, version, changed).govern_each_use()

    def _only_selects_a_name(self) -> bool:
        """Return whether the class follows the manual's recipe for a rename, which shows even without its source."""
        usage = self._code.usage
        users = [mentions for mentions in usage.methods if mentions.names & usage.migrated]
        selection = {"logged", "version", *usage.migrated}
        is_selected = all(each.globals - {"raftplug"} == selection and not each.assigned for each in users)
        return len(usage.migrated) == 2 and bool(users) and is_selected

    def _tests_for(self, version: int, functions: list[Mentions]) -> bool:
        """Return whether one of these functions tells a version from the one before it."""
        tests = [mentions for mentions in functions if mentions.checks_version()]
        if self._definition.version == 2:
            return bool(tests)  # No test can be left over from an earlier migration.
        return any(version in mentions.versions for mentions in tests)


def _replaced_methods(kind: type, functions: list[Mentions]) -> set[CodeType]:
    """Return the code of the overridden methods that none of these functions calls through a base class."""
    bases = {"super", *(base.__name__ for base in kind.__mro__)}
    inherited = {name for mentions in functions if mentions.globals & bases for name in mentions.globals}
    seen: set[str] = set()
    live: set[CodeType] = set()
    replaced: set[CodeType] = set()
    for base in kind.__mro__:
        for name, member in vars(base).items():
            if type(member) in (FunctionType, property) and (function := function_in(member)):
                is_replaced = name in seen and name not in inherited
                (replaced if is_replaced else live).add(function.__code__)
            seen.add(name)
    return replaced - live
