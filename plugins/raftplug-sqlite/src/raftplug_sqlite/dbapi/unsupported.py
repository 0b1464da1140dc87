"""The methods of `sqlite3.Connection` that a replicated database cannot offer."""

from sqlite3 import NotSupportedError
from typing import Final

from raftplug_sqlite.errors import refusal

_INSTALL: Final = "install it on the nodes as a library of SQL functions, and activate that with install_functions"
_EXTENSIONS: Final = "remove the call; FTS5, R-tree and JSON are built in, and other extensions cannot be loaded"
_LIMITS: Final = "remove the call; all nodes use the same fixed limits and settings"
_STOP: Final = "limit statements with the arguments steps and timeout of connect()"


class MissingMethod(NotSupportedError, AttributeError):
    """Also an AttributeError, because programs test with `hasattr` for methods that some builds of `sqlite3` lack."""


class _Refusal:
    """A descriptor that raises `MissingMethod` when a connection's method is looked up."""

    def __init__(self, name: str, step: str) -> None:
        self._message = f"raftplug_sqlite does not support {name}(): {step}"

    def __get__(self, connection: object, _: object = None) -> object:
        if connection is None:
            return self
        raise refusal(MissingMethod, self._message)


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
    setattr(Unsupported, _name, _Refusal(_name, _step))
