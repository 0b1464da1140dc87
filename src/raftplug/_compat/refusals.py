"""Refusals by state machines that only their text tells apart.

Earlier releases logged them without a class of their own, and a replay must give the same outcome.
"""

from __future__ import annotations

import re

from raftplug.errors import InvalidArgument, QueryFailed, RaftplugError, TransitionFailed


def is_unknown_method(error: QueryFailed | TransitionFailed) -> bool:
    """Whether a `Replicated` class has no such method, among those that read or those that write."""
    return error.message.startswith("a list is wanted")


def wanted_machine(error: RaftplugError) -> str | None:
    """The machine that a plugin's command wants, if it says so in a plain `InvalidArgument`, as `raftplug sql` does."""
    found = isinstance(error, InvalidArgument) and re.search(r"'([^']+)': choose another group$", str(error))
    return found[1] if found else None


def is_unknown_op(error: QueryFailed | TransitionFailed) -> bool:
    """Whether a machine that takes `{"op": …}` does not know the request."""
    return error.message.startswith(("op must be", 'a dict like {"op"'))
