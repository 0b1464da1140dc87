"""Release 0.8.0's heuristic for whether a class's methods may run before `migrate`, from its `logged.version()` tests.

The heuristic is often wrong.  But under protocol 7 it determines whether a call is executed or refused, so it must not
change.
"""

from __future__ import annotations

import ast
import dis
from collections.abc import Iterator
from types import CodeType, FunctionType

from raftplug.classes.definition import Definition
from raftplug.classes.evolution.migration_steps import MigrationSteps, function_in, parsed
from raftplug.classes.evolution.own_code import OwnCode
from raftplug.classes.evolution.usage import Mentions
from raftplug.old_data.version_tests import VersionTests


class Exemptions:
    """Decides, for each step of a class's `migrate`, whether calls may run before that step instead of waiting."""

    def __init__(self, definition: Definition, code: OwnCode) -> None:
        self._definition = definition
        self._code = code
        self._steps = MigrationSteps(code.kind)
        functions = code.usage.methods if any(each.checks_version() for each in code.usage.methods) else []
        replaced = _replaced_methods(code.kind, functions) if functions else set()
        # The source is read now, because a deployment may replace the files later.
        self._trees = {each: parsed(each.code) for each in functions if each.code not in replaced}

    def is_exempt(self, old_version: int) -> bool:
        """Return whether calls may run before the migration step from `old_version`.

        The class must test for the new version.  Each method other than a read must do so too, itself or in a helper,
        if it uses an attribute that `migrate` uses.  Also, in all methods, every use of an attribute that the step
        changes must depend on such a test.  If those attributes cannot be determined, the class must instead follow
        the manual's recipe for a rename.
        """
        version = old_version + 1
        usage = self._code.usage
        if not self._tests_for(version, usage.methods):
            return False
        for method in usage.method_names.difference(self._definition.reads):
            functions = usage.reached([method])
            is_affected = any(usage.migrates(name) for mentions in functions for name in mentions.names)
            if is_affected and not self._tests_for(version, functions):
                return False
        changed = _changed_names(self._steps.statements(old_version))
        if changed is None:
            return self._only_selects_a_name()
        if any(tree is None and mentions.names & changed for mentions, tree in self._trees.items()):
            return False
        trees = [tree for tree in self._trees.values() if tree is not None]
        return VersionTests(trees, version, changed).govern_each_use()

    def _only_selects_a_name(self) -> bool:
        """Return whether the class follows the manual's recipe for renaming an attribute.

        This can be recognized even without the class's source.
        """
        usage = self._code.usage
        users = [mentions for mentions in usage.methods if mentions.names & usage.migrated]
        selection = {"logged", "version", *usage.migrated}
        is_selected = all(each.globals - {"raftplug"} == selection and not each.assigned for each in users)
        return len(usage.migrated) == 2 and bool(users) and is_selected

    def _tests_for(self, version: int, functions: list[Mentions]) -> bool:
        """Return whether any of these functions distinguishes `version` from the previous version."""
        tests = [mentions for mentions in functions if mentions.checks_version()]
        if self._definition.version == 2:
            return bool(tests)  # This is the first migration, so no test can be left over from an earlier one.
        return any(version in _compared_versions(mentions.code) for mentions in tests)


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


def _changed_names(statements: list[ast.stmt] | None) -> set[str] | None:
    """Return the names of the attributes that a migration step may change, or None if they cannot be determined."""
    if statements is None:
        return None
    nodes = [node for statement in statements for node in ast.walk(statement)]
    attributes = [node for node in nodes if isinstance(node, ast.Attribute)]
    owners = {node.value for node in attributes if not node.attr.endswith("__")}
    if any(isinstance(node, ast.Name) and node.id == "self" and node not in owners for node in nodes):
        return None  # `self` is used directly, as in `vars(self)`.
    if all(map(_only_assigns, statements)):
        return {node.attr for node in attributes if not isinstance(node.ctx, ast.Load)}
    methods = {node.func for node in nodes if isinstance(node, ast.Call)}
    return {node.attr for node in attributes if node not in methods}


def _only_assigns(statement: ast.stmt) -> bool:
    """Return whether a statement sets an attribute of `self` or renames a field, and so converts nothing in place."""
    match statement:
        case ast.Assign([ast.Attribute(ast.Name("self"))]) | ast.Assign([ast.Attribute()], ast.Attribute()):
            return True
        case ast.For(body=body, orelse=[]):
            return all(map(_only_assigns, body))
    return False


def _compared_versions(code: CodeType) -> Iterator[int]:
    """Yield each version at which a comparison such as `version() < 3` changes its result."""
    for inner in code.co_consts:
        if isinstance(inner, CodeType):
            yield from _compared_versions(inner)
    if "version" not in code.co_names:
        return
    instructions = dis.get_instructions(code)
    operands = [each.argval for each in instructions if each.opname.startswith(("LOAD_", "COMPARE_OP"))]
    for name, number, operator in zip(operands, operands[1:], operands[2:], strict=False):
        if name == "version" and type(number) is int:
            if operator in ("<", ">=", "==", "!="):
                yield number
            if operator in (">", "<=", "==", "!="):
                yield number + 1
