"""The methods of `sqlite3.Connection` that a replicated database cannot offer."""

from collections.abc import Callable
from sqlite3 import NotSupportedError
from typing import Final, NoReturn

from raftplug_sqlite.errors import refusal

_INSTALL: Final = "install it on the nodes as a library of SQL functions, and activate that with install_functions"
_EXTENSIONS: Final = "remove the call; FTS5, R-tree and JSON are built in, and other extensions cannot be loaded"
_LIMITS: Final = "remove the call; all nodes use the same fixed limits and settings"
_STOP: Final = "limit statements with the arguments steps and timeout of connect()"


def _refusing(name: str, step: str) -> Callable[..., NoReturn]:
    def method(*_: object, **__: object) -> NoReturn:
        raise refusal(NotSupportedError, f"raftplug_sqlite does not support {name}(): {step}")

    return method


class Unsupported:
    """A base class of `Connection`, whose methods raise NotSupportedError with the step to take instead."""


for _name, _step in {
    "create_function": _INSTALL,
    "create_aggregate": _INSTALL,
    "create_window_function": "use an aggregate or a built-in window function",
    "create_collation": "use NOCASE or RTRIM, or sort by the result of an SQL function",
    "enable_load_extension": _EXTENSIONS,
    "load_extension": _EXTENSIONS,
    "set_trace_callback": "log the statements in your program, for example with SQLAlchemy's echo=True",
    "set_authorizer": "restrict a program with a client key",
    "set_progress_handler": _STOP,
    "interrupt": _STOP,
    "blobopen": "read a part of a blob with substr(), and write it with UPDATE",
    "serialize": "copy the database with backup(), and serialize the copy",
    "deserialize": "use `raftplug sql load`",
    **dict.fromkeys(("getlimit", "setlimit", "getconfig", "setconfig"), _LIMITS),
}.items():
    setattr(Unsupported, _name, _refusing(_name, _step))
