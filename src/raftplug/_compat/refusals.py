"""Refusals by state machines that only their text tells apart.

Earlier releases logged them without a class of their own, and a replay must give the same outcome.
"""

from __future__ import annotations

from raftplug.errors import QueryFailed, TransitionFailed


def is_unknown_method(error: QueryFailed | TransitionFailed) -> bool:
    """Whether a `Replicated` class has no such method, among those that read or those that write."""
    return _text(error).startswith("a list is wanted")


def is_unknown_op(error: QueryFailed | TransitionFailed) -> bool:
    """Whether a machine that takes `{"op": …}` does not know the request."""
    return _text(error).startswith(("op must be", 'a dict like {"op"'))


def lacks_op(error: QueryFailed | TransitionFailed) -> bool:
    """Whether such a machine got a request without any op, as the call of a method is."""
    has_other_op = _text(error).startswith("op must be") and not _text(error).endswith("not None")
    return is_unknown_op(error) and not has_other_op


def _text(error: QueryFailed | TransitionFailed) -> str:
    """The error's message.  An exception of the user's may have an attribute of that name, with any value."""
    return error.message if isinstance(error.message, str) else ""
