"""The refusals of earlier releases' nodes."""

from raftplug.errors import QueryFailed, TransitionFailed


def is_too_new(error: TransitionFailed | QueryFailed) -> bool:
    """Whether a request was refused for a part that release 0.2.0, or a group with such a member, does not know."""
    return ": unknown field " in error.message or "is wanted, with one of query, turn" in error.message
