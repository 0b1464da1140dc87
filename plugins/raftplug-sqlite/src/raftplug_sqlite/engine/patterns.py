"""Compiles the pattern of SQL's REGEXP to the instructions of a nondeterministic automaton, which regexp.py runs.

Python's `re` cannot run a user's pattern on a replica, because it may backtrack for an unbounded time.  Here it only
parses the pattern, and tests single characters and anchors, so that the syntax is exactly Python's.  The rest is
Thompson's construction.  `ab*`, for example, becomes:

    0  CHARACTER a
    1  FORK (1, 3)     continue at 2, or else at 4, which is the end
    2  CHARACTER b
    3  FORK (-1, 1)    go back to 2, or else to the end

Compilation is charged to the statement's budget of steps.  A statement that exceeds its budget fails on every
replica, so the charges and limits in this module determine logged outcomes, and must not change.
"""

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
MAX_PARENTHESES: Final = 100  # Compiling takes at most three stack frames per parenthesis.
MAX_INSTRUCTIONS: Final = 100_000
_CHARACTER_STEPS: Final = 50  # For parsing one character of the pattern.
_TEST_STEPS: Final = 300  # For compiling one character test or anchor with `re`.
_COPY_STEPS: Final = 8  # For each instruction that a counted repetition adds.
_MAX_REQUIRED: Final = 16  # The maximum length of `Pattern.required`.
_parser = import_module("re._parser")
_compiler = import_module("re._compiler")


class Op(Enum):
    """The opcode of an instruction.  Each instruction has one argument."""

    CHARACTER = auto()  # Consume a character that matches the argument, which is an `re.Pattern`.
    FORK = auto()  # Continue at any of these relative offsets, which are in order of preference.
    CONDITION = auto()  # Continue only if the anchor or lookaround at this index of `Pattern.conditions` holds.
    MARK = auto()  # Record the position in this slot.  A group has two consecutive slots: start and end.
    REFERENCE = auto()  # Consume a group's text again.  The argument is (start slot, whether to ignore case).


Code = list[tuple[Op, Any]]


class Program:
    """The instructions for a pattern or a lookaround.  Running past the last instruction means a match.

    Attributes:
        behind: the width of a lookbehind.
        is_reversed: whether it reads the text from the end.
        is_negated: whether it is a negative lookaround.
        conditions: the indexes of the conditions that its code tests.
    """

    def __init__(self, code: Code, behind: int = 0, is_reversed: bool = False, is_negated: bool = False) -> None:
        self.code = code
        self.behind = behind
        self.is_reversed = is_reversed
        self.is_negated = is_negated
        self.conditions: list[int] = sorted({argument for op, argument in code if op is Op.CONDITION})


def require_simple(is_simple: bool) -> None:
    """Raise the SQL error "pattern too complex" unless `is_simple`, the result of a size check, is true."""
    if not is_simple:
        raise apsw.SQLError("REGEXP pattern too complex")


@lru_cache(64)
def _parsed(source: str) -> tuple[Any, list[int]]:
    """Return a pattern's syntax tree, and the numbers of the groups that its backreferences refer to."""
    # Ignore these warnings: a node's filters could turn them into errors, and must not affect a replicated result.
    # `catch_warnings` would be tidier, but is not thread-safe.
    warnings.filterwarnings("ignore", "(Possible (nested )?set|bad character in group name) .*at position")
    tree = _parser.parse(source)
    nodes = [tree]
    groups = set()
    for node in nodes:  # The list grows during the iteration.
        if isinstance(node, tuple) and node and node[0] is _parser.GROUPREF:
            groups.add(node[1])
        elif isinstance(node, tuple | list | _parser.SubPattern):
            nodes += node
    return tree, sorted(groups)


@lru_cache(512)
def _compiled_by_re(nodes: tuple[Any, ...], flags: int) -> Any:
    """Compile a sequence of syntax tree nodes into an `re.Pattern`."""
    return _compiler.compile(_parser.SubPattern(_parser.State(), list(nodes)), flags)


def _alternation(choices: Sequence[Code]) -> Code:
    """Return the code of `a|b|…`: a fork to all choices, each of which ends with a jump past the others."""
    code: Code = []
    starts = []
    size = sum(map(len, choices)) + len(choices)
    for choice in choices:
        starts.append(1 + len(code))
        to_end = size - len(code) - len(choice)
        code += [*choice, (Op.FORK, (to_end,))]
    return [(Op.FORK, tuple(starts)), *code]


def _fork(repeat: int, leave: int, is_greedy: bool) -> tuple[Op, Any]:
    """Return a branch instruction that either repeats a loop or leaves it, given the relative offsets of both.

    A greedy quantifier prefers to repeat.
    """
    return Op.FORK, (repeat, leave) if is_greedy else (leave, repeat)


class Pattern:
    """A REGEXP pattern, compiled to automaton instructions.

    Args:
        source: the text of the pattern.
        counted: a repetition whose maximum exceeds this number is compiled as unbounded, which needs fewer
            instructions.  The result is the same for any text of at most `counted` characters.
        charge: spends the statement's steps, and raises if none are left.

    Attributes:
        program: the instructions for the whole pattern.
        uncounted: the maxima of the repetitions that were compiled as unbounded.
        groups: the numbers of the groups that backreferences refer to.  Only these groups have capture slots.
        conditions: the anchors and lookarounds, innermost first.
        required: a short literal that every match contains.  A text without it is rejected without an automaton.
        is_literal: whether `required` is the whole pattern.
        size: the approximate number of instructions.
        widest: the number of members in the largest character class.
    """

    def __init__(self, source: str, counted: int, charge: Charge) -> None:
        """Parse and compile the regular expression `source`.

        A repetition `{m,n}` with n above `counted` is compiled as unbounded, which needs fewer instructions, and gives
        the same result for texts of at most `counted` characters.  `charge` deducts the work from the statement's
        limit.
        """
        require_simple(len(source) <= MAX_PATTERN and source.count("(") <= MAX_PARENTHESES)
        charge(_CHARACTER_STEPS * len(source))
        tree, self.groups = _parsed(source)
        self.size = len(source)
        self.widest = 0
        self.uncounted: set[int] = set()
        self.conditions: list[re.Pattern[str] | Program] = []
        self._charge = charge
        self._counted = counted
        # Caches the instruction for each character test or anchor, so that a repeated one is compiled and charged once.
        self._tests: dict[Any, tuple[Op, Any]] = {}
        self.program = Program(self._compile(tree, tree.state.flags, is_reversed=False))
        runs = groupby(tree.data, lambda node: node[0].name in ("LITERAL", "AT"))
        longest_run = max((tuple(run) for is_literal, run in runs if is_literal), key=len, default=())
        literal = longest_run[:_MAX_REQUIRED]
        self.required = _compiled_by_re(literal, tree.state.flags)
        self.is_literal = len(literal) == len(tree)

    def _compile(self, tree: Any, flags: int, is_reversed: bool) -> Code:
        """Return the instructions for a sequence of syntax tree nodes.

        If `is_reversed`, the instructions read the text from right to left.

        This method recurses only by calling itself directly, without helpers in between.  The limit `MAX_PARENTHESES`
        relies on that to bound the stack depth.
        """
        code: Code = []
        for kind, value in reversed(tree.data) if is_reversed else tree.data:
            if kind.name == "BRANCH":
                _, branches = value
                choices = []
                for branch in branches:  # A comprehension would use an extra stack frame.
                    choices += [self._compile(branch, flags, is_reversed)]
                code += _alternation(choices)
            elif kind.name in ("MAX_REPEAT", "MIN_REPEAT"):
                least, most, inner = value
                body = self._compile(inner, flags, is_reversed)
                code += self._repetition(body, least, most, is_greedy=kind.name == "MAX_REPEAT")
            elif kind.name == "SUBPATTERN":
                group, added_flags, removed_flags, inner = value
                body = self._compile(inner, _compiler._combine_flags(flags, added_flags, removed_flags), is_reversed)
                if group in self.groups:
                    slot = self._first_slot(group)
                    body = [(Op.MARK, slot), *body, (Op.MARK, slot + 1)]
                code += body
            elif kind.name in ("ASSERT", "ASSERT_NOT"):
                direction, inner = value
                is_lookahead = direction > 0
                least_width, most_width = (0, 0) if is_lookahead else inner.getwidth()
                if least_width != most_width:
                    raise ValueError("a lookbehind needs a fixed width")
                # Compile a lookahead in reverse, so that one pass from the end of the text finds every position where
                # it holds.  A pattern with backreferences cannot do that: it needs backtracking, which reads forwards.
                reverses = is_lookahead and not self.groups
                body = self._compile(inner, flags, reverses)
                is_negated = kind.name == "ASSERT_NOT"
                lookaround = Program(body, behind=least_width, is_reversed=reverses, is_negated=is_negated)
                code.append(self._condition(lookaround))
            elif kind.name == "GROUPREF":
                code.append((Op.REFERENCE, (self._first_slot(value), bool(flags & re.IGNORECASE))))
            else:
                code.append(self._test(kind, value, flags))
        self._charge(len(code) // 8)  # Charge for copying the instructions, which happens at each nesting level.
        return code

    def _first_slot(self, group: int) -> int:
        return 2 * self.groups.index(group)

    def _condition(self, condition: re.Pattern[str] | Program) -> tuple[Op, int]:
        """Register an anchor or a lookaround, and return the instruction that tests it."""
        self.conditions.append(condition)
        return Op.CONDITION, len(self.conditions) - 1

    def _test(self, kind: Any, value: Any, flags: int) -> tuple[Op, Any]:
        """Return the instruction for a syntax tree node that matches one character, or is an anchor such as `^`.

        The test itself is delegated to `re`.  `kind` and `value` are the node as `re` parsed it; "AT" means an anchor.
        """
        if kind.name not in ("LITERAL", "NOT_LITERAL", "ANY", "IN", "CATEGORY", "AT", "FAILURE"):
            raise apsw.SQLError("REGEXP has no atomic groups, possessive quantifiers or conditions")
        members = tuple(value) if kind.name == "IN" else ()  # A character class's members, as a hashable tuple.
        node = (kind, members or value)
        key = (node, flags)
        if key not in self._tests:
            # Charge more for wide ranges, because `re` visits each character of a range, up to U+FFFF, to compile it.
            ranges = (range(ends[0], min(ends[1], 0xFFFF) + 1) for name, ends in members if name is _parser.RANGE)
            self._charge(_TEST_STEPS + 2 * sum(map(len, ranges)))
            self.widest = max(self.widest, len(members))
            test = _compiled_by_re((node,), flags)
            self._tests[key] = self._condition(test) if kind.name == "AT" else (Op.CHARACTER, test)
        return self._tests[key]

    def _repetition(self, body: Code, least: int, most: int, *, is_greedy: bool) -> Code:
        """Return the instructions for `body{least,most}`.  An automaton cannot count, so the body is copied.

        If `most` exceeds `self._counted`, compile an unbounded loop instead, which needs fewer instructions.  Record
        that in `self.uncounted`, so that the caller can recompile for a text that is longer than `most`.
        """
        size = len(body)
        is_endless = most > self._counted
        if is_endless:
            self.uncounted.add(most)
        # Optional copies normally need one branch instruction (FORK) each.  If the body is one instruction, a single
        # branch can jump to any of the copies.  That is cheaper, but ignores whether the quantifier is greedy, which
        # matters only if the pattern has backreferences.
        has_one_fork = size == 1 and not self.groups
        copies = least if is_endless else most
        added = max(0, copies - 1) * (size if has_one_fork else size + 1)
        self.size += added
        require_simple(self.size <= MAX_INSTRUCTIONS)
        self._charge(_COPY_STEPS * added)
        if is_endless:
            loop = [*body * max(least, 1), _fork(-size, 1, is_greedy)]
            return loop if least else [_fork(1, size + 2, is_greedy), *loop]
        if has_one_fork and most > least:
            return [(Op.FORK, range(1, most - least + 2)), *body * most]
        code = body * least
        for optional_left in range(most - least, 0, -1):
            code += [_fork(1, optional_left * (size + 1), is_greedy), *body]
        return code
