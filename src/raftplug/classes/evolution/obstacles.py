"""The reasons for which an edit is refused.  One error carries all of them, so that one correction can suffice."""

from __future__ import annotations

import inspect
from collections.abc import Iterable
from functools import cached_property
from types import FunctionType
from typing import NamedTuple

from raftplug.errors import InvalidArgument


class Conflict(NamedTuple):
    """A difference between the code and a state's declarations.  It is an obstacle only if it concerns a stored value.

    Attributes:
        owner, name: the stored name of the class, and the attribute, field or member.
        text: what is wrong, and the remedy.
        concerns_all: whether it concerns every value of the class, or only the objects that have this name.
        is_only_dropped: whether the field is merely gone, which does not keep a reader from decoding a sent object.
    """

    owner: str
    name: str
    text: str
    concerns_all: bool = False
    is_only_dropped: bool = False


def refusal(obstacles: Iterable[str]) -> InvalidArgument:
    """Return the error that refuses an edit.  Its attribute `obstacles` lists the findings, each with its remedy."""
    found = list(obstacles)
    error = InvalidArgument(". Also, ".join(found))
    vars(error)["obstacles"] = found
    return error


def left_behind(kind: type, title: str, name: str, added: Iterable[str], is_frozen: bool) -> str:
    """Describe values that an edit leaves while it adds other names.  Only the user knows whether that is a rename."""
    otherwise = f"only keep {name}" if is_frozen else f"delete {name} there"
    member = inspect.getattr_static(kind, name, None)
    if isinstance(member, property | cached_property | FunctionType):
        otherwise += f"; either way, add the property or method {name} only in a later version"
    return (
        f"the state has {title}.{name}, which this code leaves behind, and the class has gained {', '.join(added)}: if "
        f"the values belong there, keep {name} for this version, raise the version, and move the values in migrate; "
        f"if not, {otherwise}"
    )
