"""Supports a `Replicated` object inside another as release 0.3.0 does: *apart*, with its own state and checksums.

In the current release, the inner object is a record in the outer state.  But entries before protocol 4 must keep their
outcomes, so until then the inner objects of a single (not keyed) instance stay apart, and no snapshot can hold them.
When the rules change, they are converted to records.  Inner objects that cannot be converted stay apart forever, but
no new group may run their class.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any, Final

from raftplug.classes.evolving import EvolvingState
from raftplug.classes.rules import LOCAL, Rules
from raftplug.classes.tracking.current import here
from raftplug.classes.tracking.hooks import changes_init
from raftplug.errors import InvalidArgument, InvalidTransition
from raftplug.inspection.foreign import type_name

APART: Final = replace(LOCAL, nests=False, refuses_nested=False)
"""The rules for an inner object that is apart, meaning that it has its own state."""


@contextmanager
def _setting(flag: str) -> Iterator[None]:
    """Set a flag on the thread-local `here` during a block."""
    before = getattr(here, flag)
    setattr(here, flag, True)
    try:
        yield
    finally:
        setattr(here, flag, before)


class Nesting:
    """Creates the state of an object, and converts its nested `Replicated` objects when the rules change.

    Args:
        new_state: runs `__init__`, and returns the state.

    Attributes:
        state: the state that `new_state` returned.
        refusal: why the inner objects cannot be made a part of the outer state; None if they can.
    """

    # The object's `__dict__` if it is unchanged since `__init__`; otherwise None.
    _initial_attributes: Any
    _initial_chain: int

    def __init__(self, new_state: Callable[[], EvolvingState]) -> None:
        self.refusal: str | None = None
        try:
            self.state = new_state()
            if self._has_apart():
                raise InvalidArgument("the class does not declare all of their classes")
        except InvalidArgument as error:
            # Release 0.3.0 may have run this class, so retry with the inner objects kept apart, as that release does.
            # An unrelated error is simply raised again.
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
        converts = before.nests != rules.nests and self.refusal is None and state.commit.has_nested
        if self._initial_attributes is not None and (converts or changes_init(type(state.subject), before, rules)):
            # Nothing has changed, so `__init__` can simply run again.  This is the only way to turn records back into
            # separate objects.
            attributes, timers = state.initial()
            state.begin(attributes, state.version, timers)
            self._note_initial()
        elif converts and rules.nests and self._has_apart():
            self._convert_to_records()

    def _convert_to_records(self) -> None:
        """Turn the inner objects that have their own state into records, by saving and reloading the outer state."""
        state = self.state
        try:
            with _setting("joins_apart"):
                state.load(iter([*state.capture()]))
        except InvalidTransition as error:
            self._give_up(error)
        state.commit.holds_apart = None

    def _note_initial(self) -> None:
        state = self.state
        self._initial_attributes = vars(state.subject)
        self._initial_chain = state.chain

    def _is_initial(self) -> bool:
        """Return whether no snapshot was loaded and no call has changed anything, even in a separate inner object."""
        state = self.state
        is_same = vars(state.subject) is self._initial_attributes and state.chain == self._initial_chain
        return is_same and not state.commit.has_called_apart

    def _has_apart(self) -> bool:
        return self.state.commit.holds_apart is vars(self.state.subject)

    def _give_up(self, reason: object) -> None:
        """Keep the inner objects separate from the outer state forever, and warn the operator of the consequences."""
        outer = type_name(self.state.subject)
        # The same error is a logged outcome elsewhere, so it is made precise only here.
        reason = str(reason).replace(" in __init__ ", f" in {outer}.__init__ ")
        self.refusal = f"{outer} holds Replicated objects that cannot be stored ({reason})"
        text = "%s: it gets no snapshots, so its log grows, and a failed call keeps their changes"
        logging.getLogger("raftplug").warning(text, self.refusal)
