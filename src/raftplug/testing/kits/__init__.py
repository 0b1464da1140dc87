"""Contract kits: checks that a plugin component, such as a state machine, behaves as raftplug requires.

Each kit has a function `checks` that returns a list of named checks.  A check is called without arguments, and raises
`CheckFailed` if the component breaks its contract::

    @pytest.mark.parametrize("check", machine.checks(Counter), ids=str)
    def test_the_counter_keeps_its_contract(check):
        check()
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Final, NamedTuple
from unittest import SkipTest

from raftplug.inspection.foreign import described, is_interrupt, text_of

__all__ = ["FAILED", "PASSED", "SKIPPED", "Check", "CheckFailed", "Outcome", "run"]

PASSED: Final = "passed"
FAILED: Final = "failed"
SKIPPED: Final = "skipped"
WARNING: Final = "warning: "
"""The prefix of `Outcome.why` for a check that passed but found a likely mistake."""


class Seen(NamedTuple):
    """A remark that a passing check returns.

    Attributes:
        text: what the check observed.
        is_warning: whether the observation is a likely mistake.
    """

    text: str
    is_warning: bool = False


class CheckFailed(AssertionError):
    """The plugin breaks its contract; the message says how, in one line."""


@dataclass(frozen=True, slots=True)
class Check:
    """One named check of a kit.

    Attributes:
        name: the property that is checked, as a short sentence that is unique within the kit.
        function: runs the check.  It raises `CheckFailed` if the property does not hold; any other exception is a
            failure too.  If the check does not apply, it raises `unittest.SkipTest`, which pytest understands.  It
            releases any resources that it opened.
    """

    name: str
    function: Callable[[], object]

    def __call__(self) -> None:
        """Run the check, passing on its exceptions.  A likely mistake that breaks no contract emits a `UserWarning`."""
        seen = self.function()
        if isinstance(seen, Seen) and seen.is_warning:
            warnings.warn(f"{self.name}: {seen.text}", stacklevel=2)

    def __str__(self) -> str:
        return self.name


class Outcome(NamedTuple):
    """The outcome of one check.

    Attributes:
        check: the check's name.
        result: PASSED, FAILED or SKIPPED.
        why: the reason, in one line.  For a passed check it is what the check observed, if anything, prefixed with
            "warning: " if that is a likely mistake.
    """

    check: str
    result: str
    why: str


def run(checks: Iterable[Check]) -> Iterator[Outcome]:
    """Run the checks one after the other, in the caller's thread, and yield the outcome of each."""
    for check in checks:
        result, why = PASSED, ""
        try:
            function: Callable[[], object] = check.function if type(check) is Check else check
            seen = function()
            if isinstance(seen, Seen):
                why = (WARNING if seen.is_warning else "") + " ".join(seen.text.split())
        except BaseException as error:
            if is_interrupt(error):
                raise
            result = SKIPPED if isinstance(error, SkipTest) else FAILED
            why = " ".join(text_of(error).split()) if isinstance(error, SkipTest | CheckFailed) else described(error)
        yield Outcome(check.name, result, why)
