"""The requests that stand for the calls of a class's methods.

A transition or query is a list: the method's name, then its arguments.  Other calls are {FORM: [name, args, kwargs]}:

"raftplug.call"   it has keyword arguments; release 0.1.1 refuses it
"raftplug.typed"  an argument is no plain data; a node whose class lacks the base class refuses it

Two further queries wait.  {"raftplug.wait": [query, digest]} is answered with [digest, answer] once the answer has
another digest; with None in its place, once the answer is true.  {"raftplug.version": n} waits for that version.

{"raftplug.once": [key, seconds, call], "raftplug.marks": marks} is a call with an idempotency key.  The marks are
optional, and release 0.4.0 ignores them; it refuses a fourth element, False, which leaves a bug unkept.
{"raftplug.handling": [id, request]} is a request of the worker that has this message.  In a group of keyed objects,
each request for one object is {"key": key, "call": request}.  The other names below are requests for the whole group.

{"raftplug.atomically": [request, ...]} has calls and deletions of keyed objects, and may be the call of a
"raftplug.once".  The query {"raftplug.shaped": None} is answered once the group has protocol 4, which executes those.

The requests for failed timers are plain data, so a caller needs no class.  Ids are those of failures, and "" precedes
them all.  Before protocol 5, a group refuses the two transitions as it does any unknown request.

{"raftplug.timer_failures": [after, limit]}  answers [rows, last].  A row is [id, key, timer's id, method, error, wall
                                             clock in µs].  `last` is the latest id; None before protocol 5.
{"raftplug.timer_arguments": id}             asks the timer's object for [args, kwargs]; None if it is not kept.
{"raftplug.retry_timers": id}                returns whether that timer was kept.
{"raftplug.retry_timers": [after, last]}     does a part of this range, and returns [count, the next `after` or None].
{"raftplug.discard_timers": ...}             has the same two forms.
{"raftplug.failed_timers": None}             answers callers before release 0.6 with the last 100.
"""

from __future__ import annotations

import inspect
import sys
from typing import Any, Final

from raftplug._util.foreign import short
from raftplug.errors import InvalidArgument, TooLarge

CALL: Final = "raftplug.call"
TYPED: Final = "raftplug.typed"
VERSION: Final = "raftplug.version"
WAIT: Final = "raftplug.wait"
ONCE: Final = "raftplug.once"
MARKS: Final = "raftplug.marks"
HANDLING: Final = "raftplug.handling"
SEALED: Final = "raftplug.sealed"
SHAPED: Final = "raftplug.shaped"
RECEIVE: Final = "raftplug.receive"
ACKNOWLEDGE: Final = "raftplug.acknowledge"
DEFER: Final = "raftplug.defer"
READY: Final = "raftplug.ready"
BACKLOG: Final = "raftplug.backlog"
CLASSES: Final = "raftplug.classes"
FAILED_TIMERS: Final = "raftplug.failed_timers"
TIMER_FAILURES: Final = "raftplug.timer_failures"
TIMER_ARGUMENTS: Final = "raftplug.timer_arguments"
RETRY_TIMERS: Final = "raftplug.retry_timers"
DISCARD_TIMERS: Final = "raftplug.discard_timers"
KEYS: Final = "raftplug.keys"
COUNT: Final = "raftplug.count"
DELETE: Final = "raftplug.delete"
ATOMICALLY: Final = "raftplug.atomically"
MOST_CALLS: Final = 100
MOST_KEYS: Final = 1_000
LONGEST_KEY: Final = 1_000
NEEDS_SHAPES: Final = "once every member runs raftplug 0.5 or later"
UNKNOWN: Final = "a list is wanted"
"""How every release begins its error for a request that is no call."""
MARK: Final = "_raftplug_replicated"
"""The attribute of a marked method; `functools.wraps` passes it on."""


def checked_key(key: object, what: str = "an object's key") -> str:
    """The key as an exact str, or InvalidArgument."""
    if type(key) is str and key.isascii() and 0 < len(key) <= LONGEST_KEY:
        return key
    if isinstance(key, str) and 0 < len(key) <= LONGEST_KEY and key.encode(errors="replace").decode() == key:
        return str.__str__(key)
    raise InvalidArgument(f"{what} must be a str of 1 to {LONGEST_KEY:,} Unicode characters, not {short(key)}")


def check_count(count: int) -> None:
    """Raise TooLarge if one entry cannot have so many calls."""
    if count > MOST_CALLS:
        raise TooLarge(f"at most {MOST_CALLS} calls can be made atomically, not {count:,}: nothing was changed")


def arity_of(signature: inspect.Signature) -> range:
    """The numbers of arguments that a call without keywords may have.  Such a call needs no `Signature.bind`."""
    parameters = signature.parameters.values()
    if any(each.kind is each.KEYWORD_ONLY and each.default is each.empty for each in parameters):
        return range(0)
    positional = [each for each in parameters if each.kind <= each.POSITIONAL_OR_KEYWORD]
    most = sys.maxsize if any(each.kind is each.VAR_POSITIONAL for each in parameters) else len(positional) + 1
    return range(sum(each.default is each.empty for each in positional), most)


def request_of(name: str, signature: inspect.Signature, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    """Return the transition or query for a call, with its arguments as the caller wrote them.

    The nodes may run an edit of the method, with other parameters or defaults.  So a keyword stays a keyword, and
    defaults are left to the nodes.

    Raises:
        TypeError: the caller's own version of the method does not take these arguments.
    """
    parameters = list(signature.parameters.values())
    checked = dict(kwargs)
    for parameter in parameters:
        if parameter.kind is parameter.POSITIONAL_ONLY and parameters[-1].kind is parameter.VAR_KEYWORD:
            checked.pop(parameter.name, None)  # It belongs to **kwargs, but `bind` refuses it in some Python versions.
    signature.bind(*args, **checked)
    return {CALL: [name, list(args), kwargs]} if kwargs else [name, *args]


def call_in(request: Any, names: Any, forms: tuple[str, ...] = (CALL,)) -> tuple[str, list[Any], dict[str, Any]]:
    """The method's name, the positional and the keyword arguments of a request.

    Raises:
        ValueError: it is no call of a method in `names`.
    """
    keywords: dict[str, Any] = {}
    if type(request) is dict and len(request) == 1:
        match next(iter(request.items())):
            case form, [name, list(arguments), dict(keywords)] if form in forms:
                request = [name, *arguments]
    if type(request) is not list or not request or type(request[0]) is not str or request[0] not in names:
        raise ValueError(f"{UNKNOWN}: one of {', '.join(sorted(names))}, and its arguments, not {short(request)}")
    return request[0], request[1:], keywords
