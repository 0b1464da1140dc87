"""SQL functions in Python, and the versioned libraries in which plugins supply them."""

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

ENTRY_POINTS: Final = "raftplug_sqlite.functions"
Charge = Callable[[int], None]
_CALL_STEPS: Final = 20
_VALUES: Final = (str, int, float, type(None), bytes, bytearray)
_SURROGATE: Final = re.compile("[\ud800-\udfff]")


@dataclass(frozen=True)
class Function:
    """An SQL function whose result depends only on its arguments.

    Args:
        name: the name in SQL.
        arguments: the number of arguments, or -1 for any.
        call: takes and returns None, int, float, str or bytes.  An exception fails the statement.
        aggregate: if True, `call()` returns an object with the methods `step(*arguments)` and `final()`.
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
    """Return the functions of these libraries.  Raises MissingDependency if this process lacks one."""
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
    """Why a group cannot change its functions in this way.  `known` has the names of all that it can call now."""
    old, new = ([(each.name.lower(), each.arguments, each.aggregate) for each in side] for side in (before, after))
    if lost := set(old) - set(new):
        return f"it lacks {min(lost)[0]}(), which the schema may use"
    reserved, signatures = known - {each[0] for each in old}, [each[:2] for each in new]
    taken = (name for name, count in signatures if name in reserved or signatures.count((name, count)) > 1)
    return next((f"{name}() exists already" for name in taken), None)


def reindexing(rows: Callable[[str], list[Any]], functions: Sequence[Function]) -> list[Any]:
    """The statements that rebuild each index that may call one of the functions, also through a generated column."""
    names = {each.name.lower().encode() for each in functions}
    indexes = rows(
        "SELECT i.name, CAST(t.sql || ' ' || ifnull(i.sql, '') AS BLOB) FROM sqlite_schema i, sqlite_schema t "
        "WHERE i.type = 'index' AND t.type = 'table' AND t.name = i.tbl_name COLLATE NOCASE ORDER BY 1"
    )
    return [[f"REINDEX main.{quoted(name)}", []] for name, sql in indexes if names & {*re.split(rb"\W", sql.lower())}]


def define(db: apsw.Connection, function: Function, charge: Charge, watched: Callable[[Any], Any]) -> None:
    """Give a connection a function.  The results of a scalar one pass through `watched`."""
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
    """The callers' depth differs between replicas, so only a new thread can tell whether the input is too deep."""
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


def _guarded(name: str, charge: Charge, call: Callable[..., Any], *arguments: Any) -> Any:
    try:
        result = call(*arguments)
    except (apsw.Error, MemoryError):  # `failures` decides whether the node is at fault.
        raise
    except ImportError as error:
        raise OSError(f"{name}(): {error}") from error
    except Warning as error:
        raise OSError(f"{name}(): {error!r}: remove this node's warning filter 'error', and restart it") from error
    except Exception as error:
        if isinstance(error, OSError) and error.errno:  # Decoders such as gzip raise it for bad data, without a number.
            raise
        # Its text may differ between versions of Python, and a result must not.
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
