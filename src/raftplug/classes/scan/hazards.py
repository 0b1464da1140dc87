"""The functions and objects that give replicas different results, each with its replacement."""

from __future__ import annotations

import bisect
import datetime
import functools
import inspect
import operator
import os
import queue
import random
import time
from collections.abc import Iterator
from typing import Any, Final

from raftplug._util.sources import MUTATORS

CLOCK: Final = "use raftplug.logged.now() or raftplug.logged.time()"
RANDOM: Final = "use raftplug.logged.random()"
ARGUMENT: Final = "do that in the caller, and pass the result as an argument"
IN_STATE: Final = "keep the value in an attribute that __init__ assigns"
IN_INIT: Final = "set the value in a replicated method, or in a timer of __init__: logged.call_later(0, self._begin)"
_UUID: Final = "use raftplug.logged.uuid4()"
_TRACKING: Final = "it bypasses the tracking of changes; assign to the attribute or the item"

_BY_MODULE: Final = {
    "time": CLOCK,
    "_heapq": "it bypasses the tracking of changes; use the function of the same name in raftplug.heaps",
    "threading": "remove it: a node makes one call at a time",
    **dict.fromkeys(("secrets", "numpy.random", "faker"), RANDOM),
    **dict.fromkeys(
        (
            *("os", "posix", "genericpath", "shutil", "tempfile", "glob", "fileinput", "mmap", "getpass", "platform"),
            *("socket", "_socket", "ssl", "select", "subprocess", "multiprocessing", "concurrent"),
            *("asyncio", "sqlite3", "_sqlite3", "dbm", "shelve", "smtplib", "urllib.request", "http.client"),
            *("requests", "httpx", "urllib3", "aiohttp", "redis", "sqlalchemy", "psycopg", "psycopg2", "boto3"),
        ),
        ARGUMENT,
    ),
}
_BY_NAME: Final = {
    **{f"uuid.uuid{number}": _UUID for number in (1, 4, 6, 7, 8)},
    **dict.fromkeys(("posix.urandom", "posix.getrandom", "random.SystemRandom"), RANDOM),
    **dict.fromkeys(("io.open", "codecs.open", "gzip.open", "pathlib.Path", "builtins.input"), ARGUMENT),
    **dict.fromkeys(("pathlib._local.Path", "uuid.getnode", "builtins.eval", "builtins.exec"), ARGUMENT),
    "builtins.hash": "it differs between processes; use hashlib or zlib.crc32",
    "builtins.id": "it differs between processes; use raftplug.logged.serial() or a counter in the state",
    "builtins.globals": IN_STATE,
    **dict.fromkeys(
        ("decimal.getcontext", "decimal.setcontext"), "the context belongs to a thread; use decimal.localcontext()"
    ),
}
_HARMLESS: Final = frozenset({"time.sleep", "time.struct_time", "posix.fspath", "genericpath.commonprefix"})
_MODULES: Final = {"random": RANDOM, "uuid": _UUID, "heapq": _BY_MODULE["_heapq"], **_BY_MODULE}

THOROUGH: Final[dict[str, str | None]] = {  # By name or module; None for what only looks like a hazard.
    **dict.fromkeys(("email.utils.localtime", "timeit", "sched"), CLOCK),
    "email.utils.make_msgid": _UUID,
    **dict.fromkeys(("thread.get_ident", "thread.get_native_id", "thread.start_new_thread"), _BY_MODULE["threading"]),
    **dict.fromkeys(("contextvars", "thread._local"), IN_STATE),
    **dict.fromkeys(("str.__hash__", "object.__hash__"), _BY_NAME["builtins.hash"]),
    "object.__repr__": _BY_NAME["builtins.id"],
    **dict.fromkeys(
        (
            *("locale", "pwd", "grp", "resource", "signal", "fcntl", "sysconfig", "tracemalloc", "linecache"),
            *("ftplib", "imaplib", "poplib", "xmlrpc.client.ServerProxy", "filecmp", "mimetypes", "psutil"),
            *("importlib.metadata", "importlib.resources", "io.FileIO", "bz2.open", "lzma.open", "pathlib.PosixPath"),
            *("sys.getsizeof", "sys.getrefcount", "gc.get_count", "gc.get_objects", "gc.get_referrers"),
            *(f"posixpath.{each}" for each in ("abspath", "realpath", "expanduser", "expandvars")),
            *(f"posixpath.{each}" for each in ("islink", "ismount", "lexists")),
            *("asyncio", "pathlib._local.PosixPath"),
            *("weakref.WeakValueDictionary", "weakref.WeakKeyDictionary", "weakrefset"),
        ),
        ARGUMENT,
    ),
    **dict.fromkeys(("posix._path_normpath", "posix._path_splitroot_ex")),
}
OF_PROCESS: Final = frozenset(
    {f"sys.{each}" for each in ("argv", "platform", "version", "version_info", "executable", "path", "stdin", "prefix")}
    | {"time.timezone", "time.altzone", "time.tzname", "time.daylight", "os.name"}
)
"""Plain values that differ between hosts or processes."""

CHANGERS: Final = (setattr, delattr, operator.setitem, operator.delitem, bisect.insort_left, bisect.insort_right)
"""The functions that change their first argument."""


def of_module(name: str) -> str | None:
    """The advice for a module that is used as a whole, for example by `getattr`."""
    return _MODULES.get(name)


def hazard(value: Any, in_constructor: bool = False, is_thorough: bool = False) -> str | None:
    """The advice for a value that a replicated method must not use; None if it may."""
    owner = getattr(value, "__self__", None) if inspect.isroutine(value) else None
    if isinstance(owner, random.Random) or isinstance(value, random.Random):
        return RANDOM
    if isinstance(owner, type) and issubclass(owner, datetime.date) and value.__name__ in ("now", "utcnow", "today"):
        return CLOCK
    is_recent = is_thorough and type(value) is float and value % 1 and 0 <= time.time() - value < 86400
    if is_recent or (type(value) is datetime.datetime and value.microsecond and value.year < datetime.MAXYEAR):
        return f"it looks like the time of the import; {CLOCK}"
    if value is os.environ:
        return ARGUMENT
    if isinstance(value, Iterator) and not hasattr(value, "write"):
        return IN_STATE
    if is_thorough and (
        isinstance(value, queue.Queue | queue.SimpleQueue)
        or (isinstance(owner, Iterator | list | dict | set) and value.__name__ in ("__next__", *MUTATORS))
    ):
        return IN_STATE
    base = getattr(value, "__objclass__", None) if inspect.ismethoddescriptor(value) else None
    if base is object and value.__name__ in ("__setattr__", "__delattr__"):
        return None if in_constructor else _TRACKING
    if base is not None and value.__name__ in MUTATORS:
        return _TRACKING
    if isinstance(value, functools.cached_property):
        return "its value is no part of the state; use @property"
    named = value if inspect.isroutine(value) or isinstance(value, type) else type(value)
    if isinstance(named, type) and issubclass(named, BaseException):
        return None
    module = str(getattr(named, "__module__", ""))
    name = f"{module.lstrip('_')}.{getattr(named, '__qualname__', '')}"
    if name in _HARMLESS:
        return None
    if isinstance(value, os.PathLike) and hasattr(value, "open"):
        return ARGUMENT
    parts = module.split(".")
    for key in (name.lstrip("."), parts[0].lstrip("_"), ".".join(parts[:2])) if is_thorough else ():
        if key in THOROUGH:
            return THOROUGH[key]
    return _BY_NAME.get(name) or _BY_MODULE.get(parts[0]) or _BY_MODULE.get(".".join(parts[:2]))
