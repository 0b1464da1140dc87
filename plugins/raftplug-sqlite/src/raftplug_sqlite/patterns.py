"""Compiles a regular expression to a nondeterministic automaton.  `re` parses it, and tests single characters."""

import re
import warnings
from collections.abc import Sequence
from enum import Enum, auto
from functools import lru_cache
from importlib import import_module
from itertools import groupby
from typing import Any, Final

import apsw

from raftplug_sqlite.libraries import Charge

MAX_PATTERN: Final = 4000
MAX_PARENTHESES: Final = 100  # Each takes at most three frames of the stack.
MAX_INSTRUCTIONS: Final = 100_000
_CHARACTER_STEPS: Final = 50
_TEST_STEPS: Final = 300
_MOST_REQUIRED: Final = 16
_parser, _compiler = import_module("re._parser"), import_module("re._compiler")


class Op(Enum):
    """An instruction's kind; the comments describe its argument."""

    CHARACTER = auto()  # A pattern of `re`.
    FORK = auto()  # The distances to the next instructions, the preferred one first.
    CONDITION = auto()  # An index into `Pattern.conditions`.
    MARK = auto()  # The slot that takes the position.
    REFERENCE = auto()  # The slot of a group's start, and whether case is ignored.


Code = list[tuple[Op, Any]]


class Program:
    """The code of a pattern or a lookaround.  It has matched at its end.

    Attributes:
        behind: the width of a lookbehind.
        is_reversed: whether it reads the text from the end.
    """

    def __init__(self, code: Code, behind: int = 0, is_reversed: bool = False, is_negated: bool = False) -> None:
        self.code, self.behind, self.is_reversed, self.is_negated = code, behind, is_reversed, is_negated
        self.conditions: list[int] = sorted({value for op, value in code if op is Op.CONDITION})


def require_simple(is_simple: bool) -> None:
    if not is_simple:
        raise apsw.SQLError("REGEXP pattern too complex")


@lru_cache(64)
def _parsed(source: str) -> tuple[Any, list[int]]:
    """The tree, and the groups that it refers to."""
    # A node's filters must not decide a result, and `catch_warnings` is not thread-safe.
    warnings.filterwarnings("ignore", "(Possible (nested )?set|bad character in group name) .*at position")
    nodes, groups = [_parser.parse(source)], set()
    for node in nodes:
        if isinstance(node, tuple) and node and node[0] is _parser.GROUPREF:
            groups.add(node[1])
        elif isinstance(node, tuple | list | _parser.SubPattern):
            nodes += node
    return nodes[0], sorted(groups)


@lru_cache(512)
def _native(nodes: tuple[Any, ...], flags: int) -> Any:
    return _compiler.compile(_parser.SubPattern(_parser.State(), list(nodes)), flags)


def _either(choices: Sequence[Code]) -> Code:
    code: Code = []
    starts, size = [], sum(map(len, choices)) + len(choices)
    for choice in choices:
        starts.append(1 + len(code))
        code += [*choice, (Op.FORK, (size - len(code) - len(choice),))]
    return [(Op.FORK, tuple(starts)), *code]


class Pattern:
    """A compiled pattern.

    Args:
        counted: a repetition with a higher maximum is endless.  That is exact for a text that is no longer.

    Attributes:
        uncounted: those maxima.
        groups: those that backreferences name.  Each has two slots.
        conditions: anchors and lookarounds, the inner ones first.
        required: a short literal that every match contains.
        is_literal: whether that is the whole pattern.
        size: the number of instructions, roughly.
        widest: the most members of a character class.
    """

    def __init__(self, source: str, counted: int, charge: Charge) -> None:
        require_simple(len(source) <= MAX_PATTERN and source.count("(") <= MAX_PARENTHESES)
        charge(_CHARACTER_STEPS * len(source))
        tree, self.groups = _parsed(source)
        self._charge, self.size, self.widest = charge, len(source), 0
        self._counted, self.uncounted = counted, set[int]()
        self._tests: dict[Any, tuple[Op, Any]] = {}
        self.conditions: list[re.Pattern[str] | Program] = []
        self.program = Program(self._code(tree, tree.state.flags, False))
        runs = groupby(tree.data, lambda node: node[0].name in ("LITERAL", "AT"))
        literal = max((tuple(run) for is_literal, run in runs if is_literal), key=len, default=())[:_MOST_REQUIRED]
        self.required, self.is_literal = _native(literal, tree.state.flags), len(literal) == len(tree)

    def _code(self, tree: Any, flags: int, is_reversed: bool) -> Code:
        code: Code = []
        for kind, value in tree.data[:: -1 if is_reversed else 1]:
            if kind.name == "BRANCH":
                choices = []
                for each in value[1]:  # A comprehension would take a frame.
                    choices += [self._code(each, flags, is_reversed)]
                code += _either(choices)
            elif kind.name in ("MAX_REPEAT", "MIN_REPEAT"):
                body = self._code(value[2], flags, is_reversed)
                code += self._repeated(body, value[0], value[1], 1 if kind.name == "MAX_REPEAT" else -1)
            elif kind.name == "SUBPATTERN":
                body = self._code(value[3], _compiler._combine_flags(flags, value[1], value[2]), is_reversed)
                if value[0] in self.groups:
                    slot = 2 * self.groups.index(value[0])
                    body = [(Op.MARK, slot), *body, (Op.MARK, slot + 1)]
                code += body
            elif kind.name in ("ASSERT", "ASSERT_NOT"):
                behind, most = value[1].getwidth() if value[0] < 0 else (0, 0)
                if behind != most:
                    raise ValueError("a lookbehind needs a fixed width")
                reverses = value[0] > 0 and not self.groups  # One pass then finds every position where it holds.
                body = self._code(value[1], flags, reverses)
                code.append(self._condition(Program(body, behind, reverses, kind.name == "ASSERT_NOT")))
            elif kind.name == "GROUPREF":
                code.append((Op.REFERENCE, (2 * self.groups.index(value), bool(flags & re.IGNORECASE))))
            else:
                code.append(self._test(kind, value, flags))
        self._charge(len(code) // 8)
        return code

    def _condition(self, condition: re.Pattern[str] | Program) -> tuple[Op, int]:
        self.conditions.append(condition)
        return Op.CONDITION, len(self.conditions) - 1

    def _test(self, kind: Any, value: Any, flags: int) -> tuple[Op, Any]:
        if kind.name not in ("LITERAL", "NOT_LITERAL", "ANY", "IN", "CATEGORY", "AT", "FAILURE"):
            raise apsw.SQLError("REGEXP has no atomic groups, possessive quantifiers or conditions")
        members = tuple(value) if kind.name == "IN" else ()
        if (key := (((kind, members or value),), flags)) not in self._tests:
            # To compile a range, `re` visits each of its characters up to U+FFFF.
            ranges = (range(each[0], min(each[1], 0xFFFF) + 1) for name, each in members if name is _parser.RANGE)
            self._charge(_TEST_STEPS + 2 * sum(map(len, ranges)))
            self.widest, test = max(self.widest, len(members)), _native(*key)
            self._tests[key] = self._condition(test) if kind.name == "AT" else (Op.CHARACTER, test)
        return self._tests[key]

    def _repeated(self, body: Code, least: int, most: int, order: int) -> Code:
        size, is_endless = len(body), most > self._counted
        if is_endless:
            self.uncounted.add(most)
        is_chain = size == 1 and not self.groups  # One fork into a chain is cheaper, but loses the order of choices.
        added = max(0, (least if is_endless else most) - 1) * (size + (not is_chain))
        self.size += added
        require_simple(self.size <= MAX_INSTRUCTIONS)
        self._charge(8 * added)
        if is_endless:
            loop = [*body * max(least, 1), (Op.FORK, (-size, 1)[::order])]
            return loop if least else [(Op.FORK, (1, size + 2)[::order]), *loop]
        if is_chain and most > least:
            return [(Op.FORK, range(1, most - least + 2)), *body * most]
        code = body * least
        for left in range(most - least, 0, -1):
            code += [(Op.FORK, (1, left * (size + 1))[::order]), *body]
        return code
