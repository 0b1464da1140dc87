"""Builds rqlite's responses: JSON for results, and HTTP status codes for errors."""

from __future__ import annotations

import base64
import json
import math
from collections.abc import Sequence
from typing import Any, Final

from starlette.responses import PlainTextResponse, Response

from raftplug.errors import (
    CallerError,
    QuotaExceeded,
    RaftplugError,
    SessionExpired,
    TooLarge,
    TransitionFailed,
)
from raftplug.outcomes import was_executed
from raftplug_sqlite.rqlite.forms import conversion_of
from raftplug_sqlite.rqlite.requests import Options

Json = dict[str, Any]
_TYPES: Final = {int: "integer", float: "real", str: "text", bytes: "blob"}


def shaped(result: Json, options: Options) -> Json:
    """Convert a result from the state machine to rqlite's format."""
    if result.get("error") == "NotReadOnly":
        return {"error": "attempt to change database via query operation"}
    if "error" in result:
        return {"error": result["message"]}
    if result["columns"] and any(math.inf in row or -math.inf in row for row in result["rows"]):
        return {"error": "the statement has succeeded, but JSON cannot represent its infinite value: cast it to text"}
    if result["columns"]:
        return _table(result["columns"], result["types"], result["rows"], options)
    return present(last_insert_id=result["rowid"], rows_affected=result["changes"])


def _table(columns: Sequence[str], declared: Sequence[str | None], rows: Sequence[Any], options: Options) -> Json:
    """Format a query's result.  A column with no declared type gets the type of its first non-NULL value."""
    types = [
        (name or next((_TYPES[type(row[at])] for row in rows if row[at] is not None), "")).lower()
        for at, name in enumerate(declared)
    ]
    as_array = "blob_array" in options
    values = [[_value(value, as_array) for value in row] for row in rows]
    for at, name in enumerate(types):
        if "verbatim" not in options and (convert := conversion_of(name)):
            for row in values:
                row[at] = convert(row[at])
    if "associative" in options:
        named = [dict(zip(columns, row, strict=True)) for row in values]
        return {"types": dict(zip(columns, types, strict=True)), "rows": named}
    return present(columns=columns, types=types, values=values)


def present(**fields: Any) -> Json:
    """Return only the fields that are neither zero nor empty."""
    return {name: value for name, value in fields.items() if value}


def _value(value: Any, as_array: bool) -> Any:
    if type(value) is bytes:
        return list(value) if as_array else base64.b64encode(value).decode()
    return value


def encoded(found: Any, options: Options) -> str:
    """Encode a value as JSON, indented if the request asks for that."""
    style: Json = {"indent": 4} if "pretty" in options else {"separators": (",", ":")}
    return json.dumps(found, ensure_ascii=False, **style)


def answer(found: Any, options: Options) -> Response:
    """Return a JSON response."""
    return Response(encoded(found, options) + "\n", media_type="application/json")


def failure(error: RaftplugError) -> Response:
    """Return the response for a request that failed as a whole.

    Clients retry after status 503, so that status is used only if the request was not executed.
    """
    executed = was_executed(error)
    match error:
        case TransitionFailed() if executed:  # The state machine rejected the request as invalid.
            status = 400
        case _ if executed is not False:
            status = 504
        case TooLarge():
            status = 413
        case QuotaExceeded():
            status = 507
        case CallerError() if not isinstance(error, SessionExpired):
            status = 400
        case _:
            status = 503
    return PlainTextResponse(f"{error}\n", status)
