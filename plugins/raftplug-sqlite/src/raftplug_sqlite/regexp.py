"""REGEXP, with the syntax of `re` and a bounded cost.

`re` can backtrack for years while it holds the GIL, and a logged statement would do so again after each restart.  So it
only parses the pattern, and matches the runs that have no choice in them.  The rest maps sets of states to sets.
"""

import warnings
from collections.abc import Callable, Iterator
from functools import lru_cache, partial
from importlib import import_module
from itertools import groupby, islice
from typing import Any, Final

import apsw

from raftplug_sqlite.libraries import Charge

MAX_PATTERN: Final = 4000
MAX_PARENTHESES: Final = 100
MAX_STATES: Final = 300_000
_STATE_STEPS: Final = 8
_CHARACTER_STEPS: Final = 50
_PLAIN: Final = {"LITERAL", "NOT_LITERAL", "ANY", "IN", "AT", "FAILURE"}
_parser, _compiler = import_module("re._parser"), import_module("re._compiler")

_State = tuple[int, tuple[int, ...]]  # A position, and the bounds of the groups that the pattern refers to.
_States = set[_State]
_Piece = Callable[["_Search", _States], _States]


def _parsed(source: str) -> Any:
    if len(source) > MAX_PATTERN or source.count("(") > MAX_PARENTHESES:
        raise apsw.SQLError("REGEXP pattern too complex")
    # A node's filters must not decide a result, and `catch_warnings` is not thread-safe.
    warnings.filterwarnings("ignore", "Possible (nested )?set .*at position", FutureWarning)
    return _parser.parse(source)


@lru_cache(64)
def _range_steps(source: str) -> int:
    """To compile a range, `re` visits each of its characters up to U+FFFF."""
    steps, nodes = 0, [_parsed(source)]
    for node in nodes:
        if isinstance(node, tuple) and node and node[0] is _parser.RANGE:
            steps += 2 * len(range(node[1][0], min(node[1][1], 0xFFFF) + 1))
        elif isinstance(node, tuple | list | _parser.SubPattern):
            nodes += node
    return steps


class _Pattern:
    def __init__(self, source: str) -> None:
        tree = _parsed(source)
        self.slots: dict[int, int] = {}
        self.pieces = self._sequence(tree, tree.state.flags)

    def _sequence(self, tree: Any, flags: int) -> list[Any]:
        pieces: list[Any] = []
        for is_plain, nodes in groupby(tree, lambda node: node[0].name in _PLAIN):
            if is_plain:
                run = _parser.SubPattern(_parser.State(), list(nodes))
                width = sum(len(value) if kind.name == "IN" else 1 for kind, value in run)
                pieces.append(partial(_Search.run, plain=_compiler.compile(run, flags), width=width))
            else:
                for kind, value in nodes:  # With a comprehension's frames, the deepest pattern exceeds the stack.
                    pieces.append(self._piece(kind.name, value, flags))
        return pieces

    def _piece(self, kind: str, value: Any, flags: int) -> _Piece:
        if kind == "BRANCH":
            return partial(_Search.branch, choices=[self._sequence(each, flags) for each in value[1]])
        if kind in ("MAX_REPEAT", "MIN_REPEAT"):
            return partial(_Search.repeat, least=value[0], most=value[1], body=self._sequence(value[2], flags))
        if kind == "SUBPATTERN":
            body = self._sequence(value[3], _compiler._combine_flags(flags, value[1], value[2]))
            return partial(_Search.group, number=value[0], body=body)
        if kind == "GROUPREF":
            slot = self.slots.setdefault(value, 2 * len(self.slots))
            return partial(_Search.reference, slot=slot, fold=str.lower if flags & _parser.FLAGS["i"] else str)
        if kind in ("ASSERT", "ASSERT_NOT"):
            back, most = value[1].getwidth() if value[0] < 0 else (0, 0)
            if back != most:
                raise ValueError("a lookbehind needs a fixed width")
            return partial(_Search.look, back=back, wanted=kind == "ASSERT", body=self._sequence(value[1], flags))
        raise apsw.SQLError("REGEXP has no atomic groups, possessive quantifiers or conditions")


class _Search:
    def __init__(self, pattern: _Pattern, text: str, charge: Charge) -> None:
        self._pattern, self._text, self._charge = pattern, text, charge

    def succeeds(self) -> bool:
        starts, unset = self._starts(), (0, -1) * len(self._pattern.slots)
        while states := {(at, unset) for at in islice(starts, 4096)}:
            if self._follow(self._pattern.pieces, states):
                return True
        return False

    def _starts(self) -> Iterator[int]:
        first, at = self._pattern.pieces[0].keywords if self._pattern.pieces else {}, 0
        if "plain" not in first:
            yield from range(len(self._text) + 1)
            return
        self._charge(first["width"] * len(self._text) // 16)
        while at <= len(self._text) and (match := first["plain"].search(self._text, at)):
            yield match.start()
            at = match.start() + 1

    def _follow(self, pieces: list[_Piece], states: _States) -> _States:
        for piece in pieces:
            if not states:
                break
            self._charge(_STATE_STEPS * (len(states) + 2))
            states = piece(self, states)
        return states

    def _add(self, found: _States, more: _States) -> None:
        found |= more
        if len(found) * (1 + len(self._pattern.slots)) > MAX_STATES:
            raise apsw.TooBigError("REGEXP exceeded its limit of memory")

    def run(self, states: _States, plain: Any, width: int) -> _States:
        self._charge(width * len(states) // 16)
        return {(match.end(), bounds) for at, bounds in states if (match := plain.match(self._text, at))}

    def branch(self, states: _States, choices: list[list[_Piece]]) -> _States:
        found: _States = set()
        self._charge(len(choices) * len(states))
        for choice in choices:
            self._add(found, self._follow(choice, states))
        return found

    def repeat(self, states: _States, least: int, most: int, body: list[_Piece]) -> _States:
        found: _States = set()
        for count in range(most + 1):
            if count >= least:
                self._add(found, states := states - found)
            if not states or count == most:
                break
            self._charge(_STATE_STEPS)
            states = self._follow(body, states)
        return found

    def group(self, states: _States, number: int, body: list[_Piece]) -> _States:
        def marked(states: _States, slot: int) -> _States:
            return {(at, (*bounds[:slot], at, *bounds[slot + 1 :])) for at, bounds in states}

        if (slot := self._pattern.slots.get(number)) is None:
            return self._follow(body, states)
        return marked(self._follow(body, marked(states, slot)), slot + 1)

    def reference(self, states: _States, slot: int, fold: Callable[[str], str]) -> _States:
        found: _States = set()
        for at, bounds in sorted(states):  # The order decides how many steps are left after an error.
            start, end = bounds[slot : slot + 2]
            if (size := end - start) >= 0:
                self._charge(size // 8)
                if fold(self._text[start:end]) == fold(self._text[at : at + size]):
                    found.add((at + size, bounds))
        return found

    def look(self, states: _States, back: int, wanted: bool, body: list[_Piece]) -> _States:
        found: _States = set()
        for at, bounds in sorted(states):
            ends = self._follow(body, {(at - back, bounds)}) if at >= back else set()
            if bool(ends) == wanted:
                self._add(found, {(at, inner) for _, inner in ends} or {(at, bounds)})
        return found


_compiled = lru_cache(64)(_Pattern)


class Matcher:
    """A statement pays for compiling its patterns, whether or not this process has them in its cache."""

    def __init__(self, charge: Charge) -> None:
        self._charge, self._paid = charge, lru_cache(64)(self._compile)

    def begin_statement(self) -> None:
        self._paid.cache_clear()

    def _compile(self, source: str) -> _Pattern:
        self._charge(_CHARACTER_STEPS * min(len(source), MAX_PATTERN))
        self._charge(_range_steps(source))
        return _compiled(source)

    def matches(self, pattern: Any, value: Any) -> bool | None:
        """Whether the pattern occurs in the value."""
        if pattern is None or value is None:
            return None
        text = value.decode(errors="replace") if type(value) is bytes else str(value)
        return _Search(self._paid(str(pattern)), text, self._charge).succeeds()
