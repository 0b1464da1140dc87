"""SQL functions written in Python, and the versioned libraries in which plugins supply them."""

import errno
import re
from collections.abc import Callable, Mapping, Sequence
from concurrent import futures  # Importing `ThreadPoolExecutor` itself fails once the main thread has ended.
from dataclasses import dataclass
from functools import partial
from importlib.metadata import entry_points
from typing import Any, Final

import apsw

from raftplug.errors import MissingDependency
from raftplug_sqlite.texts import quoted

__all__ = ["Function"]

ENTRY_POINTS: Final = "raftplug_sqlite.functions"
Charge = Callable[[int], None]
_CALL_STEPS: Final = 20
_VALUES: Final = (str, int, float, type(None), bytes, bytearray)
_SURROGATE: Final = re.compile("[\ud800-\udfff]")


@dataclass(frozen=True)
class Function:
    """An SQL function whose result depends only on its arguments.

    Args:
        name: the function's name in SQL.
        arguments: the number of arguments, or -1 for any number.
        call: the implementation.  Its arguments and its result are None, int, float, str or bytes.  If it raises an
            exception, the statement fails.
        aggregate: if True, this is an aggregate function, and `call()` must return an object with the methods
            `step(*arguments)` and `final()`.
    """

    name: str
    arguments: int
    call: Callable[..., Any]
    aggregate: bool = False

    def __post_init__(self) -> None:
        if not (self.name.isascii() and self.name.isidentifier() and len(self.name) < 256):
            raise ValueError(f"invalid function name {self.name!r}")
        if type(self.arguments) is not int or not -1 <= self.arguments < 128:
            raise ValueError(f"{self.name}: arguments must be from -1 to 127")


def load(versions: Mapping[str, int]) -> list[Function]:
    """Return the functions of the given library versions.  Raise MissingDependency if a library cannot be loaded."""
    found: list[Function] = []
    for name, version in versions.items():
        try:
            found += (Function(**vars(each)) for each in entry_points(group=ENTRY_POINTS)[name].load()[version])
        except Exception as error:
            raise MissingDependency(
                f"version {version} of the SQL function library {name!r} cannot be loaded ({error!r}): "
                "install its package on this node, and restart it"
            ) from None
    return found


def conflict(before: Sequence[Function], after: Sequence[Function], known: set[str]) -> str | None:
    """Return the reason why a group cannot replace the functions `before` with `after`, or None if it can.

    `known` has the names of all functions that the group's statements can currently call.
    """
    old, new = ([(each.name.lower(), each.arguments, each.aggregate) for each in side] for side in (before, after))
    if lost := set(old) - set(new):
        return f"it lacks {min(lost)[0]}(), which the schema may use"
    reserved, signatures = known - {each[0] for each in old}, [each[:2] for each in new]
    taken = (name for name, count in signatures if name in reserved or signatures.count((name, count)) > 1)
    return next((f"{name}() exists already" for name in taken), None)


def reindexing(rows: Callable[[str], list[Any]], functions: Sequence[Function]) -> list[Any]:
    """Return a REINDEX statement for each index that may call one of `functions`, even through a generated column.

    `rows` runs a query on the database and returns its rows.
    """
    names = {each.name.lower().encode() for each in functions}
    indexes = rows(
        "SELECT i.name, CAST(t.sql || ' ' || ifnull(i.sql, '') AS BLOB) FROM sqlite_schema i, sqlite_schema t "
        "WHERE i.type = 'index' AND t.type = 'table' AND t.name = i.tbl_name COLLATE NOCASE ORDER BY 1"
    )
    return [[f"REINDEX main.{quoted(name)}", []] for name, sql in indexes if names & {*re.split(rb"\W", sql.lower())}]


def define(db: apsw.Connection, function: Function, charge: Charge, watched: Callable[[Any], Any]) -> None:
    """Register a Python SQL function on a connection.

    Args:
        charge: deducts the cost of each call from the statement's work limit.
        watched: receives each result of a scalar function, and returns the value to give to SQLite.
    """
    guarded = partial(_guarded, function.name, charge)

    def start() -> Any:
        made: list[Any] = []
        guarded(lambda: made.append(function.call()))
        return made[0], partial(guarded, step), partial(guarded, lambda it: it.final())

    def step(state: Any, *row: Any) -> None:
        state.step(*row)

    def scalar(*arguments: Any) -> Any:
        return watched(guarded(_with_whole_stack, function.call, *arguments))

    if function.aggregate:
        db.create_aggregate_function(function.name, start, function.arguments)
    else:
        db.create_scalar_function(function.name, scalar, function.arguments, deterministic=True)


def _with_whole_stack(call: Callable[..., Any], *arguments: Any) -> Any:
    """Call a function, and retry it in a new thread if it raises RecursionError.

    The current stack depth differs between replicas.  Only a new thread, with its empty stack, can decide
    deterministically whether the input is nested too deeply.
    """
    try:
        return call(*arguments)
    except RecursionError:
        pass
    with futures.ThreadPoolExecutor(1, "raftplug-sqlite-deep") as thread:
        try:
            future = thread.submit(call, *arguments)
        except RuntimeError as error:
            raise OSError(errno.EAGAIN, str(error)) from error
    return future.result()


def _is_system_failure(error: Exception) -> bool:
    # An OSError without an errno is not a system failure: decoders such as gzip raise one for bad data.
    if not (isinstance(error, OSError) and error.errno):
        return False
    is_bad_timestamp = error.errno == errno.EOVERFLOW and error.filename is None  # As from `datetime.fromtimestamp`.
    return not is_bad_timestamp


def _guarded(name: str, charge: Charge, call: Callable[..., Any], *arguments: Any) -> Any:
    """Return `call(*arguments)`, the result of the Python SQL function `name`, after validating it.

    Pass the call's cost to `charge`, which enforces the statement's work limit.  An exception that the arguments caused
    becomes an SQL error that is the same on every replica.  An exception that is this node's fault, such as an
    ImportError, becomes an OSError, so that it is not mistaken for the statement's result.
    """
    try:
        result = call(*arguments)
    except (apsw.Error, MemoryError):  # `failures.is_local` later decides whether this node is at fault.
        raise
    except ImportError as error:
        raise OSError(f"{name}(): {error}") from error
    except Warning as error:
        raise OSError(f"{name}(): {error!r}: remove this node's warning filter 'error', and restart it") from error
    except Exception as error:
        if _is_system_failure(error):
            raise
        # Omit the exception's message: it may differ between Python versions, and a replicated result must not.
        raise apsw.SQLError(f"invalid arguments to function {name}()") from None
    if isinstance(result, int) and not -(2**63) <= result < 2**63:
        raise apsw.SQLError(f"integer overflow in function {name}()")
    if not isinstance(result, _VALUES) or (isinstance(result, str) and _SURROGATE.search(result)):
        raise apsw.SQLError(f"function {name}() must return None, int, float, bytes or valid text")
    size = 0
    for each in (result, *arguments):
        if type(each) is str or type(each) is bytes:
            size += len(each)
    charge(_CALL_STEPS + size // 8)
    return result
