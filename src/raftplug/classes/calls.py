"""The requests that stand for the calls of a class's methods: what proxies write, and machines read.

Requests are plain data in the log, so these forms can never change.

**Calls.**  A transition or a query is a list: the method's name, then its arguments.  Two kinds of call have another
form, so that a node which would misread them refuses them instead:

{"raftplug.call": [name, args, kwargs]}    It has keyword arguments.  Release 0.1.1 refuses it.
{"raftplug.typed": [name, args, kwargs]}   An argument is no plain data.  A class without the base class refuses it.

**Queries that wait.**

{"raftplug.wait": [query, digest]}   answers [digest, answer] once the answer has another digest.
{"raftplug.wait": [query, None]}     answers once the answer is true.
{"raftplug.version": n}              waits for that version of the class.
{"raftplug.sealed": None}            answers whether the group has had a seal.
{"raftplug.shaped": None}            answers whether the group has protocol 4.

**Requests around a call.**

{"raftplug.once": [key, seconds, call]}   The call has an idempotency key.  With False as a fourth element, an exception
                                          that is a bug is not kept as its outcome; release 0.4.0 refuses that form.
                                          A second item, "raftplug.marks", may have the request fingerprints
                                          (ledger/request_fingerprints.py); release 0.4.0 ignores it.
{"raftplug.handling": [id, request]}      The request comes from the worker that handles this message.
{"key": key, "call": request}             The request is for one of a group's keyed objects.
{"raftplug.atomically": [request, ...]}   Calls and deletions of keyed objects, all or none; from protocol 4 on.  It
                                          may be the call of a "raftplug.once".

**Looking at an object.**

{"raftplug.stored": None}   answers [version, body, wall clock minus logged time in µs], or None for a key without an
                            object.  The body is that of a snapshot.  Releases before 0.6 refuse this query.
{"raftplug.stored": True}   also answers with the revision, as a fourth item.  Releases before 0.7 refuse it.

**Asking about the class.**  Releases before 0.7 refuse these queries.

{"raftplug.outline": None}          answers {"raftplug.outline": the fields of an `Outline`}.
{"raftplug.convert": [json, ...]}   answers {"raftplug.converted": [{"request": encoded} or {"error": text}, ...]}.

The other names below are requests for the whole group.

**Failed timers.**
The requests for failed timers are plain data, so a caller needs no class.  Ids are those of failures, and "" precedes
them all.  Before protocol 5, a group refuses the two transitions as it does any unknown request.

{"raftplug.timer_failures": [after, limit]}  answers [rows, last].  A row is [id, key, timer's id, method, error, wall
                                             clock in µs].  `last` is the latest id; None before protocol 5.
{"raftplug.timer_arguments": id}             asks the timer's object for [args, kwargs]; None if it is not kept.
{"raftplug.retry_timers": id}                returns whether that timer was kept.
{"raftplug.retry_timers": [after, last]}     does a part of this range, and returns [count, the next `after` or None].
{"raftplug.discard_timers": ...}             has the same two forms.
{"raftplug.failed_timers": None}             answers callers before release 0.6 with the last 100.

**Corrections** (see corrections/).  Both requests are for one object.  Before protocol 5, a group refuses the second as
it does any unknown request.

{"raftplug.preview": [json, as_is, secrets]}   answers {"revision": …, "set": …, "differences": […]}.
{"raftplug.correct": {"reason": text, "revision": text, "set": {attribute: encoded value}}}
{"key": key, "raftplug.unmigrated": request}   Either of them, for an object as it is stored; from protocol 6 on.
"""

from __future__ import annotations

import inspect
import re
import sys
from typing import Any, Final

from raftplug._util.foreign import MOST, short
from raftplug.errors import InvalidArgument, QueryFailed, TooLarge, TransitionFailed
from raftplug.outcomes import set_executed

# Calls, and the requests around them.
CALL: Final = "raftplug.call"
TYPED: Final = "raftplug.typed"
ONCE: Final = "raftplug.once"
MARKS: Final = "raftplug.marks"
HANDLING: Final = "raftplug.handling"

# Queries that wait.
VERSION: Final = "raftplug.version"
WAIT: Final = "raftplug.wait"
SEALED: Final = "raftplug.sealed"
SHAPED: Final = "raftplug.shaped"

# The requests of workers for messages; `Ledger` executes them.
RECEIVE: Final = "raftplug.receive"
ACKNOWLEDGE: Final = "raftplug.acknowledge"
DEFER: Final = "raftplug.defer"
READY: Final = "raftplug.ready"
BACKLOG: Final = "raftplug.backlog"
CLASSES: Final = "raftplug.classes"

# Failed timers.
FAILED_TIMERS: Final = "raftplug.failed_timers"
TIMER_FAILURES: Final = "raftplug.timer_failures"
TIMER_ARGUMENTS: Final = "raftplug.timer_arguments"
RETRY_TIMERS: Final = "raftplug.retry_timers"
DISCARD_TIMERS: Final = "raftplug.discard_timers"

# Corrections.
PREVIEW: Final = "raftplug.preview"
CORRECT: Final = "raftplug.correct"
UNMIGRATED: Final = "raftplug.unmigrated"

# Asking about the class.
OUTLINE: Final = "raftplug.outline"
CONVERT: Final = "raftplug.convert"
CONVERTED: Final = "raftplug.converted"

# Looking at an object.
STORED: Final = "raftplug.stored"

# Keyed objects.
KEYS: Final = "raftplug.keys"
COUNT: Final = "raftplug.count"
DELETE: Final = "raftplug.delete"
ATOMICALLY: Final = "raftplug.atomically"

MOST_CALLS: Final = 100
"""In one transaction."""
MOST_KEYS: Final = 1_000
"""In one page of keys."""
LONGEST_KEY: Final = 1_000
NEEDS_SHAPES: Final = "once every member runs raftplug 0.5 or later"
"""The end of an error for a feature that needs protocol 4."""
UNKNOWN: Final = "a list is wanted"
"""How every release begins its error for a request that is no call.  Callers recognize older nodes by it."""
MARK: Final = "_raftplug_replicated"
"""The attribute that `@replicated` sets on a method; `functools.wraps` passes it on."""


def checked_key(key: object, what: str = "an object's key") -> str:
    """Return a valid key as an exact `str`, and raise InvalidArgument for any other."""
    if type(key) is str and key.isascii() and 0 < len(key) <= LONGEST_KEY:
        return key
    if isinstance(key, str) and 0 < len(key) <= LONGEST_KEY:
        is_unicode = key.encode(errors="replace").decode() == key  # A lone surrogate cannot be stored.
        if is_unicode:
            return str.__str__(key)  # A subclass, such as an Enum, may have a `__str__` of its own.
    raise InvalidArgument(f"{what} must be a str of 1 to {LONGEST_KEY:,} Unicode characters, not {short(key)}")


def revision(version: int, chain: int) -> str:
    """Return the revision of an object with this version of its class, and this checksum of its changes."""
    return f"{version}-{chain:010x}"


def check_count(count: int) -> None:
    """Raise TooLarge if one entry cannot have so many calls."""
    if count > MOST_CALLS:
        raise TooLarge(f"at most {MOST_CALLS} calls can be made atomically, not {count:,}: nothing was changed")


def arity_of(signature: inspect.Signature) -> range:
    """Return the numbers of arguments that a call without keywords may have.

    Testing that range saves such a call the slow `Signature.bind`.
    """
    least = 0
    end = 1  # One more than the most.
    for parameter in signature.parameters.values():
        is_required = parameter.default is parameter.empty
        if parameter.kind is parameter.KEYWORD_ONLY and is_required:
            return range(0)
        if parameter.kind is parameter.VAR_POSITIONAL:
            end = sys.maxsize
        elif parameter.kind <= parameter.POSITIONAL_OR_KEYWORD:
            least += is_required
            end += 1
    return range(least, end)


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
    try:
        signature.bind(*args, **checked)
    except TypeError as error:
        set_executed(error, False)
        raise
    return {CALL: [name, list(args), kwargs]} if kwargs else [name, *args]


def call_in(request: Any, names: Any, forms: tuple[str, ...] = (CALL,)) -> tuple[str, list[Any], dict[str, Any]]:
    """Return the method's name, the positional and the keyword arguments of a request.

    Args:
        request: a list, or a dict of one of the `forms`.
        names: the methods that may be called.
        forms: those that the machine understands.

    Raises:
        ValueError: it is no call of a method in `names`.
    """
    keywords: dict[str, Any] = {}
    if type(request) is dict and len(request) == 1:
        match next(iter(request.items())):
            case form, [name, list(arguments), dict(keywords)] if form in forms:
                request = [name, *arguments]
    has_name = type(request) is list and request and type(request[0]) is str
    if not has_name or request[0] not in names:
        raise ValueError(f"{UNKNOWN}: one of {', '.join(sorted(names))}, and its arguments, not {short(request)}")
    return request[0], request[1:], keywords


def is_call(request: Any) -> bool:
    """Return whether a transition may run a method of the class, unlike a correction or a request for the ledger."""
    while type(request) is dict:
        if request.keys() & {CALL, TYPED, ONCE, HANDLING, ATOMICALLY}:
            return True
        request = request.get("call")
    return type(request) is list


def explain_missing_method(error: Exception) -> None:
    """At the caller, reword a refusal by `call_in`.  Its `message` is a logged outcome, and so must stay."""
    start = f"{UNKNOWN}: one of "
    if not isinstance(error, TransitionFailed | QueryFailed) or error.kind != "ValueError":
        return
    if not error.message.startswith(start):
        return
    names, _, request = error.message.removeprefix(start).partition(", and its arguments, not ")
    if request.startswith(tuple(f"{{{form!r}: " for form in ("key", KEYS, COUNT, DELETE, ATOMICALLY))):
        vars(error)["_raftplug_explanation"] = (
            "this group has a single instance, not one object per key: use raftplug.proxy in place of "
            "raftplug.objects, or send [METHOD, ARGUMENT, ...] without a key"
        )
        return
    if called := re.match(r"\['([^']+)", request):
        name = repr(called[1])
    elif not request and len(error.message) >= MOST:  # It was cut off within the names.
        name = "of that name"
    else:
        return
    kind = "replicated" if isinstance(error, TransitionFailed) else "read-only"
    vars(error)["_raftplug_explanation"] = (
        f"the nodes' class has no method {name} among its {kind} methods ({names or 'none'}): "
        "if it is new, deploy the new code and restart the nodes"
        + ("; if it lacks @raftplug.replicated, add that first" if isinstance(error, TransitionFailed) else "")
    )
