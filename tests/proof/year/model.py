"""What a program may expect: how often each effect happens, and when."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from raftplug import was_executed
from raftplug.errors import TransitionFailed

SLACK_S = 5
"""Allows for the duration of the calls that set a deadline and check it."""


def _is_result(error: BaseException) -> bool:
    """Return whether the state machine ran the call and undid it, as for a statement that fails."""
    return isinstance(error, TransitionFailed) or hasattr(error, "sqlite_errorcode")


class Effects:
    """Each write stores a unique token.  This compares the tokens in the state with what their writers were told."""

    def __init__(self) -> None:
        self._errors: dict[str, BaseException | None] = {}
        self._seen: Counter[str] = Counter()

    def new(self) -> str:
        """Return the token for a write, which counts as acknowledged unless `failed` follows."""
        token = f"t{len(self._errors)}"
        self._errors[token] = None
        return token

    def failed(self, token: str, error: BaseException) -> None:
        self._errors[token] = error

    def compare(self, found: Iterable[str]) -> None:
        """Take the tokens that have appeared since the last call.  An earlier write can still turn out wrong."""
        self._seen.update(found)
        assert self._seen.keys() <= self._errors.keys(), (
            f"every effect must have a call, but these have none: {sorted(self._seen.keys() - self._errors.keys())}"
        )
        for token, error in self._errors.items():
            count = self._seen[token]
            assert count <= 1, f"a call must take effect at most once, but {token} did {count} times"
            if error is None:
                assert count, f"an acknowledged call must take effect, but {token} did not"
            elif was_executed(error) and _is_result(error):
                assert not count, f"a call that raised must have no effect, but {token} has one after {error!r}"
            else:
                assert was_executed(error) in (None, bool(count)), (
                    f"`was_executed` must be true to the outcome, but is {was_executed(error)} for {error!r}, and "
                    f"{token} took effect {count} times"
                )


@dataclass
class Deadline:
    """Something that must happen between two virtual times."""

    name: str
    earliest: float
    latest: float
    has_happened: Callable[[], bool]

    def check(self, now: float) -> bool:
        """Return whether it has happened."""
        if self.has_happened():
            assert now > self.earliest - SLACK_S / 2, (
                f"{self.name} must not happen before it is due, but is {self.earliest - now:.0f} s early"
            )
            return True
        assert now < self.latest + SLACK_S, (
            f"{self.name} must happen within {SLACK_S} s of its due time, but is {now - self.latest:.0f} s late"
        )
        return False

    def next_check(self, now: float) -> float:
        """Return the next time at which `check` can prove it early or late."""
        just_before = self.earliest - SLACK_S
        return just_before if now < just_before else self.latest + SLACK_S
