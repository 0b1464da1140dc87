"""The mutants that guards.py runs: which lines have changed, and how each is weakened.

A module is compiled once with all its mutants, each behind a switch.  That happens at import, so no file is changed,
and decorators see an ordinary function.  A switch that is off records whether its mutant would have had another value:
a test in which it never would cannot kill the mutant, and need not run.
"""

from __future__ import annotations

import ast
import hashlib
import re
import subprocess
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from pathlib import Path
from types import CodeType, ModuleType
from typing import Any, NamedTuple

SOURCES = (":(glob)src/**/*.py", ":(glob)plugins/*/src/**/*.py")
ORDERS = {ast.Lt: "<", ast.LtE: "<=", ast.Gt: ">", ast.GtE: ">="}
SHIFTED = {"<": "<=", "<=": "<", ">": ">=", ">=": ">"}
Function = ast.FunctionDef | ast.AsyncFunctionDef


class Mutant(NamedTuple):
    """One weakened guard.  Its `key` stays the same as long as its function does."""

    key: str
    path: str
    line: int
    function: str
    change: str

    def __str__(self) -> str:
        return f"{self.path}:{self.line} {self.function}: {self.change}"


def digest(*parts: object) -> str:
    return hashlib.sha256(repr(parts).encode()).hexdigest()[:12]


def git(*words: str) -> str:
    return subprocess.check_output(["git", *words], encoding="utf-8")


def _functions(text: str) -> Iterator[tuple[str, range]]:
    """Yield each function's name and code, without its docstring, and its lines."""
    for node in ast.walk(ast.parse(text)):
        if isinstance(node, Function):
            body = node.body[1:] if ast.get_docstring(node) else node.body
            yield digest(node.name, *map(ast.dump, body)), range(node.lineno, node.end_lineno + 1)


def changed_lines(commit: str, paths: list[str]) -> dict[str, set[int]]:
    """Return the lines of the working tree below `paths` that are new since `commit`, and were not just moved."""
    added: dict[str, set[int]] = defaultdict(set)
    lost_by: dict[str, set[str]] = defaultdict(set)  # By a function's name, the earlier files that have lost it.
    # The diff covers all sources, since a file may have come from outside `paths`.
    options = ["--find-renames", "--unified=0", "--no-prefix", "--no-color", "--no-ext-diff"]
    for line in git("diff", *options, commit, "--", *SOURCES).split("\n"):
        if header := re.fullmatch(r"--- (\S+\.py)", line):
            earlier = header[1]
        elif header := re.fullmatch(r"\+\+\+ (\S+\.py|/dev/null)", line):
            lines = added[header[1]]
        elif hunk := re.match(r"@@ \S+ \+(\d+),?(\d*)", line):
            lines.update(range(int(hunk[1]), int(hunk[1]) + int(hunk[2] or 1)))
        elif definition := re.match(r"-\s*(?:async )?def (\w+)", line):
            lost_by[definition[1]].add(earlier)
    for path in git("ls-files", "--others", "--exclude-standard", "--", *SOURCES).splitlines():
        added[path].update(range(1, Path(path).read_bytes().count(b"\n") + 2))

    wanted = git("ls-files", "--cached", "--others", "--exclude-standard", "--", *paths).splitlines()
    texts = {path: Path(path).read_text("utf-8") for path in sorted(wanted) if added[path]}
    origins = {path for text in texts.values() for name in re.findall(r"def (\w+)", text) for path in lost_by[name]}
    known = {code for path in origins for code, _ in _functions(git("show", f"{commit}:{path}"))}
    return {
        path: added[path].difference(*(lines for code, lines in _functions(text) if code in known))
        for path, text in texts.items()
    }


class Weakener(ast.NodeTransformer):
    """Puts switches into the given lines of a module's functions, and lists their `mutants`."""

    def __init__(self, path: str, lines: set[int]) -> None:
        self.mutants: list[Mutant] = []
        self._path = path
        self._lines = lines
        self._function = ""
        self._function_digest = ""
        self._repeats: Counter[str] = Counter()
        self._texts: dict[ast.AST, str] = {}  # Of the nodes in changed lines, from before they had switches.

    def visit(self, node: ast.AST) -> ast.AST:
        if isinstance(node, ast.stmt | ast.expr):
            if self._lines.isdisjoint(range(node.lineno, node.end_lineno + 1)):
                return node
            if self._function:
                self._texts[node] = ast.unparse(node)
        if not self._function:  # Code outside functions runs at import, before any mutant is switched on.
            if isinstance(node, Function):
                self._function, self._function_digest = node.name, digest(self._path, ast.dump(node))
                node.body = [self.visit(statement) for statement in node.body]
                self._function = ""
                return node
            return self.generic_visit(node)
        if isinstance(node, ast.Assert) or self._texts.get(node, "").startswith("_logger."):
            return node
        return self._weaken(self.generic_visit(node))

    def _weaken(self, node: ast.AST) -> ast.AST:
        match node:
            case ast.If(body=[ast.Raise()]):
                node.test = self._fix(node.test, False)
            case ast.If() | ast.IfExp():
                node.test = self._fix(node.test, False, True)
            case ast.comprehension():
                node.ifs = [self._fix(test, False, True) for test in node.ifs]
            case ast.BoolOp():
                node.values = [self._fix(value, isinstance(node.op, ast.And)) for value in node.values]
            case ast.Compare(ops=[operator], comparators=[right]) if type(operator) in ORDERS:
                order = ORDERS[type(operator)]
                changes = {f"with {SHIFTED[order]}": f"a {SHIFTED[order]} b"}
                if isinstance(node.left, ast.Tuple):
                    changes["without the first items"] = f"a[1:] {order} b[1:]"
                    changes["without the last items"] = f"a[:-1] {order} b[:-1]"
                return self._switch(node, f"a {order} b", changes, node.left, right)
            case ast.Call(ast.Name("min" | "max" as name), [first, second], []):
                if ast.Starred not in (type(first), type(second)):
                    changes = {"is its first argument": "a", "is its second argument": "b"}
                    return self._switch(node, f"{name}(a, b)", changes, first, second)
            case ast.Assign([ast.Attribute(ast.Name("self"))]) if self._function == "__init__":
                pass  # Any use of the attribute would fail.
            case (
                ast.Expr(ast.Call() | ast.Await() | ast.Yield() | ast.YieldFrom())
                | ast.Assign([ast.Attribute() | ast.Subscript(), *_])
                | ast.AugAssign()
                | ast.Delete()
                | ast.Raise()
            ):
                is_kept = self._switch(node, "True", {"is dropped": "False"})
                return ast.copy_location(ast.If(is_kept, [node], []), node)
        return node

    def _fix(self, test: ast.expr, *values: bool) -> ast.expr:
        if test not in self._texts:
            return test
        changes = {f"is {value}": "a or True" if value else "a and False" for value in values}
        return self._switch(test, "a", changes, test)

    def _switch(self, node: ast.AST, right: str, changes: dict[str, str], *operands: ast.expr) -> ast.expr:
        """Return a call of `Switches.choose`.  `right` and the values of `changes` name the operands `a` and `b`."""
        head = f"lambda {', '.join('ab'[: len(operands)])}:"
        wrong = ", ".join(f"{self._add(node, change)!r}: {head} {text}" for change, text in changes.items())
        call = ast.parse(f"__choose__({head} {right}, {{{wrong}}})", mode="eval").body
        for part in ast.walk(call):
            ast.copy_location(part, node)
        call.args += operands
        self._texts[call] = self._texts[node]
        return call

    def _add(self, node: ast.AST, change: str) -> str:
        change = f"`{self._texts[node]}` {change}"
        name = self._function_digest + change
        self._repeats[name] += 1
        key = digest(name, self._repeats[name])
        self.mutants.append(Mutant(key, self._path, node.lineno, self._function, change))
        return key


class Switches:
    """The weakened modules, as a finder for `sys.meta_path`.

    Attributes:
        mutants: all of them.
        active: the key of the one that is switched on, or None.
        reached: the keys of those that would have made a difference, while none was on.
    """

    def __init__(self, changed: dict[str, set[int]]) -> None:
        self.mutants: list[Mutant] = []
        self.active: str | None = None
        self.reached: set[str] = set()
        self._codes: dict[Path, CodeType] = {}
        for path, lines in changed.items():
            file = Path(path).resolve()
            weakener = Weakener(path, lines)
            self._codes[file] = compile(weakener.visit(ast.parse(file.read_bytes())), file, "exec", dont_inherit=True)
            self.mutants += sorted(weakener.mutants, key=lambda mutant: mutant.line)

    def choose(self, right: Callable[..., Any], wrong: dict[str, Callable[..., Any]], *operands: Any) -> Any:
        """Return the value of an expression that has the mutants `wrong`."""
        if self.active is not None:
            return wrong.get(self.active, right)(*operands)
        value = right(*operands)
        for key, mutated in wrong.items():
            if key not in self.reached and mutated(*operands) is not value:
                self.reached.add(key)
        return value

    def find_spec(self, name: str, path: list[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name, path)
        code = spec and spec.origin and self._codes.get(Path(spec.origin))
        if not code:
            return None
        choose = self.choose

        class Loader(SourceFileLoader):
            def exec_module(self, module: ModuleType) -> None:
                module.__choose__ = choose
                exec(code, vars(module))  # noqa: S102

        spec.loader = Loader(name, spec.origin)
        return spec
