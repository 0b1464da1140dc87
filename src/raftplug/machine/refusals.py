"""Recognizes state machine errors that can only be told apart by their text.

Earlier releases raised them without a dedicated exception class, and a replay must give the same outcome.
"""

from __future__ import annotations

from raftplug.errors import QueryFailed, TransitionFailed


def is_unknown_method(error: QueryFailed | TransitionFailed) -> bool:
    """Return whether the error says that a `Replicated` class has no such read method, or no such write method."""
    return _text(error).startswith("a list is wanted")


def is_unknown_op(error: QueryFailed | TransitionFailed) -> bool:
    """Return whether the error says that a state machine that takes `{"op": …}` does not know the request."""
    return _text(error).startswith(("op must be", 'a dict like {"op"'))


def lacks_op(error: QueryFailed | TransitionFailed) -> bool:
    """Return whether a state machine that takes `{"op": …}` got a request without any op, such as a method call."""
    has_other_op = _text(error).startswith("op must be") and not _text(error).endswith("not None")
    return is_unknown_op(error) and not has_other_op


def _text(error: QueryFailed | TransitionFailed) -> str:
    """Return the error's message, or "" if it is not a string: a user's exception may store anything in `message`."""
    return error.message if isinstance(error.message, str) else ""
