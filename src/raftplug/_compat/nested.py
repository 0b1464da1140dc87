"""A `Replicated` object inside another, as release 0.3.0 has it: *apart*, with a machine and checksums of its own.

Today the inner object is a record of the outer state.  But the entries before protocol 4 must keep their outcomes, so
until then the inner objects of a single instance stay apart, and no snapshot can hold them.  When the rules change,
they are converted.  Those that cannot become records stay apart for ever.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any, Final

from raftplug._util.foreign import type_name
from raftplug.classes.evolving import EvolvingState
from raftplug.classes.rules import LOCAL, Rules
from raftplug.classes.tracking.current import here
from raftplug.errors import InvalidArgument, InvalidTransition

APART: Final = replace(LOCAL, nests=False, refuses_nested=False)
"""The rules of an object that is apart."""


@contextmanager
def _setting(flag: str) -> Iterator[None]:
    """Set a flag of `here` for a block."""
    before = getattr(here, flag)
    setattr(here, flag, True)
    try:
        yield
    finally:
        setattr(here, flag, before)


class Nesting:
    """Makes the state of an object, and converts its inner objects when the rules change.

    Args:
        new_state: runs `__init__`, and returns the state.

    Attributes:
        state: that state.
    """

    _initial_attributes: Any  # The object's `__dict__`, while that is unchanged since `__init__` and has inner objects.
    _initial_chain: int

    def __init__(self, new_state: Callable[[], EvolvingState]) -> None:
        self._may_nest = True
        try:
            self.state = new_state()
            if self._has_apart():
                raise InvalidArgument("the class does not declare all of their classes")
        except InvalidArgument as error:
            # Release 0.3.0 may have run this class, so try it that way.  An unrelated error is raised again here.
            with _setting("keeps_apart"):
                self.state = new_state()
            self._give_up(error)
        self._note_initial()

    def follow(self, rules: Rules) -> None:
        """Apply these rules from now on, and give the inner objects the form that they require."""
        state = self.state
        before = state.rules
        state.follow(rules)
        if not self._is_initial():
            self._initial_attributes = None
        if before.nests == rules.nests or not self._may_nest:
            return
        if self._initial_attributes is not None:
            # Nothing has changed, so `__init__` can simply run again.  Only so can records become objects apart.
            attributes, timers = state.initial()
            state.begin(attributes, state.version, timers)
            self._note_initial()
        elif rules.nests and self._has_apart():
            self._convert_to_records()

    def _convert_to_records(self) -> None:
        """Load the state from a snapshot of itself, in which the objects that are apart are written as records."""
        state = self.state
        try:
            with _setting("joins_apart"):
                state.load(iter([*state.capture()]))
        except InvalidTransition as error:
            self._give_up(error)
        state.commit.holds_apart = None

    def _note_initial(self) -> None:
        state = self.state
        self._initial_attributes = vars(state.subject) if state.commit.has_nested else None
        self._initial_chain = state.chain

    def _is_initial(self) -> bool:
        """Return whether no snapshot was loaded and no call has changed anything, not even an object that is apart."""
        state = self.state
        is_same = vars(state.subject) is self._initial_attributes and state.chain == self._initial_chain
        return is_same and not state.commit.has_called_apart

    def _has_apart(self) -> bool:
        return self.state.commit.holds_apart is vars(self.state.subject)

    def _give_up(self, reason: object) -> None:
        """Leave the inner objects apart for ever, and tell the operator what that costs."""
        self._may_nest = False
        logging.getLogger("raftplug").warning(
            "%s holds Replicated objects that cannot be stored (%s): it gets no snapshots, so its log grows, and a "
            "failed call keeps their changes",
            type_name(self.state.subject),
            reason,
        )
