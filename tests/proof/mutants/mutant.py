"""The `Mutant` class, which describes a deliberate bug and where to plant it."""

from __future__ import annotations

import ast
import re
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path

from raftplug.core import manifest

_COMPILED_FILES = manifest.sources(Path(__file__).parents[3] / "src" / "raftplug")


@dataclass(frozen=True)
class Mutant:
    """A deliberate bug: within `function` of `module`, the single occurrence of `old` is replaced with `new`.

    Args:
        name: a short, unique description of the bug.
        module: the file to change, relative to `src/raftplug`.
        function: the qualified name of a function, method or class, such as "Driver._write"; "" is the whole module.
        old: the text to replace.  Keep it short, but it must occur exactly once in `function`.  "" changes nothing.
        new: the replacement.
        faults: the simulator faults that expose the bug.  Seeds with only these run before seeds with random faults.
        tests: pytest node ids that must fail on the mutated tree and pass without the bug.  They run instead of the
            seeds with random faults; use them for bugs that need sockets, threads or a real disk.
        deployments: the scenario of the simulated deployments that must find the bug, in place of other seeds.
        core: the core that the seeds and tests run on.  With "cython" in compiled source, `old` and `new` must be
            whole expressions: one build holds all such mutants, and chooses among them at run time.
    """

    name: str
    module: str
    function: str
    old: str
    new: str
    faults: tuple[str, ...] = ()
    tests: tuple[str, ...] = ()
    deployments: str = ""
    core: str = "python"

    @property
    def file(self) -> str:
        """Its file, as a path of imports has it."""
        return f"raftplug/{self.module}"

    @property
    def is_compiled(self) -> bool:
        """Whether it is planted in the compiled core."""
        return self.core == "cython" and self.module in _COMPILED_FILES

    def plant(self, text: str) -> str:
        """The text of the module with the bug in it.

        Raises:
            LookupError: if the function or the text in it is not there exactly once.
        """
        if not self.old:
            return text
        start, end = (_span if self.module.endswith(".py") else _cython_span)(text, self.function)
        body = text[start:end]
        if body.count(self.old) != 1:
            raise LookupError(f"{self.name}: {self.old!r} stands {body.count(self.old)} times in {self.function!r}")
        return text[:start] + body.replace(self.old, self.new) + text[end:]


def _span(text: str, function: str) -> tuple[int, int]:
    """Where a function begins and ends, with its decorators."""
    if not function:
        return 0, len(text)
    found = _spans(text).get(function, [])
    if len(found) != 1:
        raise LookupError(f"{function!r} is defined {len(found)} times")
    return found[0]


def _cython_span(text: str, function: str) -> tuple[int, int]:
    """As `_span`, by indentation: `ast` does not parse Cython."""
    start, end = 0, len(text)
    for depth, name in enumerate(function.split(".") if function else ()):
        indent = "    " * depth
        definition = re.compile(rf"^{indent}c?p?def [^=\n]*?\b{name}[(:].*\n(?:(?:{indent}[ )].*)?\n)*", re.MULTILINE)
        found = [*definition.finditer(text, start, end)]
        if len(found) != 1:
            raise LookupError(f"{function!r} is defined {len(found)} times")
        start, end = found[0].span()
    return start, end


@lru_cache(maxsize=64)
def _spans(text: str) -> dict[str, list[tuple[int, int]]]:
    """Of each qualified name, where it is defined; a name may be defined in two branches."""
    starts = [0]
    for line in text.splitlines(keepends=True):
        starts.append(starts[-1] + len(line))
    found: dict[str, list[tuple[int, int]]] = {}

    def visit(node: ast.AST, prefix: str) -> None:
        for child in ast.iter_child_nodes(node):
            if isinstance(child, (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef)):
                first = min([child.lineno, *(each.lineno for each in child.decorator_list)])
                span = (starts[first - 1], starts[child.end_lineno or first])
                found.setdefault(prefix + child.name, []).append(span)
                visit(child, f"{prefix}{child.name}.")
            else:
                visit(child, prefix)

    visit(ast.parse(text), "")
    return found
