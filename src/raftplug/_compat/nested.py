"""A `Replicated` object inside another, as release 0.3.0 has it: *apart*, with a machine and checksums of its own.

The entries before protocol 4 must keep their outcomes, so until then the objects of a single instance stay apart, and
no snapshot holds them.  Those that cannot become records stay apart for ever.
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
    before = getattr(here, flag)
    setattr(here, flag, True)
    try:
        yield
    finally:
        setattr(here, flag, before)


class Nesting:
    """Makes the state of an object, and changes the form of its nested objects when the rules change.

    Attributes:
        state: that state.
    """

    _attributes: Any
    _chain: int

    def __init__(self, new_state: Callable[[], EvolvingState]) -> None:
        self._may_nest = True
        try:
            self.state = new_state()
            if self._has_apart():
                raise InvalidArgument("the class does not declare all of their classes")
        except InvalidArgument as error:
            with _setting("keeps_apart"):
                self.state = new_state()
            self._give_up(error)
        self._note_initial()

    def follow(self, rules: Rules) -> None:
        """Apply these rules from now on."""
        state, before = self.state, self.state.rules
        state.follow(rules)
        if vars(state.subject) is not self._attributes or state.chain != self._chain or state.commit.has_called_apart:
            self._attributes = None
        if before.nests == rules.nests or not self._may_nest:
            return
        if self._attributes is not None:
            attributes, timers = state.initial()
            state.begin(attributes, state.version, timers)
            self._note_initial()
        elif rules.nests and self._has_apart():
            try:
                with _setting("joins_apart"):
                    state.load(iter([*state.capture()]))
            except InvalidTransition as error:
                self._give_up(error)
            state.commit.holds_apart = None

    def _note_initial(self) -> None:
        """An initial state with nested objects is made again for other rules, as long as nothing has changed it."""
        state = self.state
        self._attributes, self._chain = vars(state.subject) if state.commit.has_nested else None, state.chain

    def _has_apart(self) -> bool:
        return self.state.commit.holds_apart is vars(self.state.subject)

    def _give_up(self, reason: object) -> None:
        self._may_nest = False
        logging.getLogger("raftplug").warning(
            "%s holds Replicated objects that cannot be stored (%s): it gets no snapshots, so its log grows, and a "
            "failed call keeps their changes",
            *(type_name(self.state.subject), reason),
        )
