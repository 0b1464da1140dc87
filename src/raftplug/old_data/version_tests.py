"""Checks whether a class's `logged.version()` tests govern every use of the attributes that `migrate` changes.

A method may test the version for an unrelated reason, such as a new timer.  So a use counts as *governed* only if it is
in a branch of a version test, or is combined with a value that such a test has chosen.  Any other use is *in doubt*.
"""

from __future__ import annotations

import ast
import enum
from typing import Final

_SCALING: Final = (ast.Mult, ast.Div, ast.FloorDiv)
_RESULT: Final = "return"  # A function's result is treated as a variable.


class _Value(enum.IntEnum):
    """How the value of an expression depends on the version."""

    STORED = 0  # The value comes from a changed attribute, and may be in the old or the new form.
    UNRELATED = 1
    CHOSEN = 2  # A version test has selected or scaled the value.
    TEST = 3  # The value depends only on the version.


class VersionTests:
    """Analyzes a class's functions for the migration step to `version`, which changes the attributes in `changed`."""

    def __init__(self, functions: list[ast.FunctionDef], version: int, changed: set[str]) -> None:
        self.version = version
        self.changed = changed
        self._functions = functions
        self._readers: dict[ast.FunctionDef, _Reader] = {}

    def govern_each_use(self) -> bool:
        """Return whether a version test governs every use of a changed attribute."""
        return not any(self._read(function).is_in_doubt for function in self._functions)

    def result_of(self, name: str) -> _Value:
        """Return how the result of the helper functions or properties with this name depends on the version."""
        readers = [self._read(function) for function in self._functions if function.name == name]
        return min((reader.variables.get(_RESULT, _Value.UNRELATED) for reader in readers), default=_Value.UNRELATED)

    def _read(self, function: ast.FunctionDef) -> _Reader:
        if function not in self._readers:
            self._readers[function] = _Reader(self)  # Register before reading, since the function may be recursive.
            self._readers[function].read(function.body, is_governed=False)
        return self._readers[function]


class _Reader:
    """Analyzes the statements of one function, tracking how each variable depends on the version."""

    def __init__(self, tests: VersionTests) -> None:
        self.is_in_doubt = False
        self.variables: dict[str, _Value] = {}
        self._tests = tests
        self._governed_uses: set[str] = set()

    def read(self, statements: list[ast.stmt], is_governed: bool) -> None:
        """Analyze a block of statements.  `is_governed` means that the block runs in only one of the two versions."""
        for statement in statements:
            if isinstance(statement, ast.If) and self._value(statement.test) is _Value.TEST:
                for branch in (statement.body, statement.orelse):
                    self.read(branch, is_governed=True)
                is_governed |= isinstance(statement.body[-1], ast.Return | ast.Raise)
            elif isinstance(statement, ast.If | ast.While | ast.For):
                self._check(statement.iter if isinstance(statement, ast.For) else statement.test, is_governed)
                self.read(statement.body, is_governed)
                self.read(statement.orelse, is_governed)
            else:
                self._check(statement, is_governed)
                self._assign(statement, is_governed)

    def _check(self, node: ast.AST, is_governed: bool) -> None:
        if self._value(node) is _Value.STORED:
            text = ast.unparse(node)
            # If the same code appears in both branches, the version test is not about this use.
            self.is_in_doubt |= not is_governed or text in self._governed_uses
            self._governed_uses.add(text)

    def _assign(self, statement: ast.stmt, is_governed: bool) -> None:
        value = _Value.CHOSEN if is_governed else self._value(statement)
        match statement:
            case ast.Assign([ast.Name(name)], source) | ast.AnnAssign(ast.Name(name), _, ast.expr() as source):
                is_surcharge = isinstance(source, ast.BinOp) and not isinstance(source.op, _SCALING)
                self.variables[name] = self._value(source) if is_surcharge else value
            case ast.AugAssign(ast.Name(name), operator) if isinstance(operator, _SCALING):
                self.variables[name] = min(value, _Value.CHOSEN)
            case ast.Return():
                self.variables[_RESULT] = min(value, self.variables.get(_RESULT, value))

    def _value(self, node: ast.AST) -> _Value:
        tests = self._tests
        match node:
            case ast.Compare(ast.Call(ast.Attribute(_, "version")), [operator], [ast.Constant(int(number))]):
                changes_at = {ast.Lt: [number], ast.GtE: [number], ast.Gt: [number + 1], ast.LtE: [number + 1]}
                is_test = tests.version in changes_at.get(type(operator), [number, number + 1])
                return _Value.TEST if is_test else _Value.UNRELATED
            case ast.Call(ast.Attribute(ast.Name("logged") | ast.Attribute(_, "logged"), "version")):
                # After version 2, a use of `logged.version()` without a comparison may belong to an earlier step.
                return _Value.TEST if tests.version == 2 else _Value.UNRELATED
            case ast.Attribute(_, name) | ast.keyword(str(name)) | ast.Call(_, [_, ast.Constant(str(name)), *_]) if (
                name in tests.changed  # The last pattern is for `getattr` and the like.
            ):
                return _Value.STORED
            case ast.Attribute(ast.Name("self"), name):
                return tests.result_of(name)
            case ast.Name(name):
                return self.variables.get(name, tests.result_of(name))
            case ast.IfExp(test, first, second) if self._value(test) is _Value.TEST:
                return _Value.TEST if type(first) is type(second) is ast.Constant else _Value.CHOSEN
            case (
                ast.Return(ast.expr() as inner)
                | ast.UnaryOp(_, inner)
                | ast.Compare(inner, _, [ast.Constant()])
                | ast.Assign([ast.Name()], inner)
                | ast.AnnAssign(ast.Name(), _, ast.expr() as inner)
                | ast.Call(inner, [], [])
            ):
                return self._value(inner)
        return self._combined(node)

    def _combined(self, node: ast.AST) -> _Value:
        """Classify an operation by combining the classifications of its operands."""
        parts = [part for part in ast.iter_child_nodes(node) if not isinstance(part, ast.operator | ast.cmpop)]
        values = [min(self._value(part), _Value.CHOSEN) for part in parts]
        match node:
            case ast.BinOp(op=operator) | ast.AugAssign(op=operator) if isinstance(operator, _SCALING):
                is_chosen = _Value.CHOSEN in values
            case ast.BinOp() | ast.AugAssign() | ast.Assign() | ast.Compare():
                # Adding a version-dependent fee to an amount does not show that the amount's unit is handled.
                is_chosen = _Value.CHOSEN in values and _Value.UNRELATED not in values
            case ast.Call():
                # Likewise, one version-dependent argument says nothing about the other arguments.
                is_chosen = values[0] is _Value.CHOSEN or set(values[1:]) == {_Value.CHOSEN}
            case _:
                is_chosen = False
        return _Value.CHOSEN if is_chosen else min([_Value.UNRELATED, *values])
