"""Refusals by state machines that only their text tells apart.

Earlier releases logged them without a class of their own, and a replay must give the same outcome.
"""

from __future__ import annotations

from raftplug.errors import QueryFailed, TransitionFailed


def is_unknown_method(error: QueryFailed | TransitionFailed) -> bool:
    """Whether a `Replicated` class has no such method, among those that read or those that write."""
    return error.message.startswith("a list is wanted")


def is_unknown_op(error: QueryFailed | TransitionFailed) -> bool:
    """Whether a machine that takes `{"op": …}` does not know the request."""
    return error.message.startswith(("op must be", 'a dict like {"op"'))


def lacks_op(error: QueryFailed | TransitionFailed) -> bool:
    """Whether such a machine got a request without any op, as the call of a method is."""
    has_other_op = error.message.startswith("op must be") and not error.message.endswith("not None")
    return is_unknown_op(error) and not has_other_op
