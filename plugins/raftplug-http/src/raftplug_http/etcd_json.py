"""The JSON of etcd's gateway, and the requests and answers of the state machine "kv".

Bytes are base64.  Numbers of 64 bits are texts in answers, and texts or numbers in requests.  An answer leaves out what
is zero, empty or false.
"""

from __future__ import annotations

import base64
from collections.abc import Callable, Mapping
from typing import Any, Final

from raftplug_kv.errors import InvalidRequest
from raftplug_kv.requests import COMPARED, ORDERS, RESULTS, TARGETS

from raftplug import reading
from raftplug.errors import InvalidArgument

Json = dict[str, Any]
_Read = Callable[[Any, str], Any]

_COMPARE_VALUES: Final = {
    "VERSION": "version",
    "CREATE": "create_revision",
    "MOD": "mod_revision",
    "VALUE": "value",
    "LEASE": "lease",
}
_MAX_NESTING: Final = 48  # Each txn takes two of the 100 levels that a transition and its result may have.
_KV_FIELDS: Final = ("value", "create_revision", "mod_revision", "version", "lease")


# -- requests ----------------------------------------------------------------------------------------------------------


def _bytes(value: Any, what: str) -> bytes:
    if type(value) is not str:
        raise InvalidRequest(f"{what} must be a base64 string")
    try:
        return reading.base64(value)
    except InvalidArgument:
        raise InvalidRequest(f"{what}: illegal base64 data") from None


def _int(value: Any, what: str) -> int:
    try:
        number = int(value) if type(value) in (int, str) else None
    except ValueError:
        number = None
    if type(value) is float and value.is_integer():
        number = int(value)
    if number is None or not -(1 << 63) <= number < 1 << 63:
        raise InvalidRequest(f"{what} must be a 64-bit integer")
    return number


def _bool(value: Any, what: str) -> bool:
    if type(value) is not bool:
        raise InvalidRequest(f"{what} must be true or false")
    return value


def _enum(names: tuple[str, ...]) -> _Read:
    def read(value: Any, what: str) -> str:
        if type(value) is int and 0 <= value < len(names):
            return names[value]
        if type(value) is not str or value not in names:
            raise InvalidRequest(f"{what} must be one of {', '.join(names)}")
        return value

    return read


def _list(read: Callable[[Any], Any]) -> _Read:
    def read_all(value: Any, what: str) -> list[Any]:
        if type(value) is not list:
            raise InvalidRequest(f"{what} must be a list")
        return [read(each) for each in value]

    return read_all


def _ignored(value: Any, what: str) -> None:
    return None


def _compare(compare: Any) -> Json:
    names = {name: _bytes if name == "value" else _int for name in _COMPARE_VALUES.values()}
    known = {"key": _bytes, "range_end": _bytes, "target": _enum(COMPARED), "result": _enum(RESULTS), **names}
    fields = _fields(compare, known, "compare")
    target = fields.get("target", COMPARED[0])
    value = fields.get(_COMPARE_VALUES[target])
    found = {name: value for name, value in fields.items() if name not in names}
    return found if value is None else {**found, "value": value}


def _operation(operation: Any, depth: int) -> Json:
    if type(operation) is dict:
        for name, request in operation.items():
            op = _OPERATIONS.get(name) or _OPERATIONS.get(_snake(name))
            if op is not None:
                return read(op, request, depth)
    raise InvalidRequest("etcdserver: key not found")  # As etcd says it of an empty operation.


_OPERATIONS: Final = {
    "request_range": "range",
    "request_put": "put",
    "request_delete_range": "delete_range",
    "request_txn": "txn",
}
_FILTERS: Final = ("NOPUT", "NODELETE")
REVISIONS: Final = ("min_mod_revision", "max_mod_revision", "min_create_revision", "max_create_revision")
_KNOWN: Final[dict[str, dict[str, _Read]]] = {
    "range": {
        "key": _bytes,
        "range_end": _bytes,
        "limit": _int,
        "revision": _int,
        "sort_order": _enum(ORDERS),
        "sort_target": _enum(TARGETS),
        "serializable": _ignored,
        "keys_only": _bool,
        "count_only": _bool,
        **dict.fromkeys(REVISIONS, _int),
    },
    "put": {
        "key": _bytes,
        "value": _bytes,
        "lease": _int,
        "prev_kv": _bool,
        "ignore_value": _bool,
        "ignore_lease": _bool,
    },
    "delete_range": {"key": _bytes, "range_end": _bytes, "prev_kv": _bool},
    "txn": {"compare": _list(_compare), "success": _list(lambda each: each), "failure": _list(lambda each: each)},
    "compact": {"revision": _int, "physical": _ignored},
    "lease_grant": {"ID": _int, "TTL": _int},
    "lease_revoke": {"ID": _int},
    "lease_keepalive": {"ID": _int},
    "lease": {"ID": _int, "keys": _bool},
    "leases": {},
}
_WATCH: Final[dict[str, _Read]] = {
    "key": _bytes,
    "range_end": _bytes,
    "start_revision": _int,
    "filters": _list(lambda each: _enum(_FILTERS)(each, "watch.filters")),
    "prev_kv": _bool,
    "progress_notify": _ignored,
    "watch_id": _ignored,
    "fragment": _bool,
}


def read(op: str, request: Any, depth: int = 0) -> Json:
    """A request for the state machine; `depth` is the number of txns around it.

    Raises:
        InvalidRequest: a field is unknown, or has a wrong value.
    """
    fields = _fields(request, _KNOWN[op], op)
    found = {name.lower(): value for name, value in fields.items() if value is not None}
    if op == "put":  # The state machine knows by its key that a put is for the store with revisions.
        found.setdefault("key", b"")
    elif op == "txn":
        if depth >= _MAX_NESTING:
            raise InvalidRequest(f"txn is nested more than {_MAX_NESTING} deep")
        for branch in ("success", "failure"):
            if branch in found:
                found[branch] = [_operation(each, depth + 1) for each in found[branch]]
    return {"op": op, **found}


def read_watch(request: Any) -> tuple[Json, Json]:
    """The query of a watch, and its options `prev_kv` and `fragment`, if given.  Errors are those of `read`."""
    wanted = request.get("create_request", request.get("createRequest")) if type(request) is dict else None
    if type(wanted) is not dict:
        raise InvalidRequest("watch: the body must be an object with the field create_request")
    fields = _fields(wanted, _WATCH, "watch")
    filters = fields.get("filters", [])
    watch = {"op": "watch", "key": fields.get("key", b""), "range_end": fields.get("range_end", b"")}
    watch |= {"no_put": "NOPUT" in filters, "no_delete": "NODELETE" in filters, "fragment": True}
    return {**watch, "cursor": max(0, fields.get("start_revision", 0))}, fields


def _fields(request: Any, known: Mapping[str, _Read], what: str) -> Json:
    if type(request) is not dict:
        raise InvalidRequest(f"{what} must be an object")
    found = {}
    for given, value in request.items():
        name = given if given in known else _snake(given)
        if name not in known:
            raise InvalidRequest(f"unknown field {given[:100]!r} in {what}")
        if value is not None:
            found[name] = known[name](value, f"{what}.{name}")
    return found


def _snake(name: str) -> str:
    """range_end for rangeEnd."""
    return "".join(f"_{letter.lower()}" if letter.isupper() else letter for letter in name)


# -- answers -----------------------------------------------------------------------------------------------------------


def kv(found: list[Any]) -> Json:
    """A key with its version."""
    key, *fields = found
    return _full({"key": key, **dict(zip(_KV_FIELDS, fields, strict=True))})


def event(found: list[Any], has_before: bool) -> Json:
    """An event of a watch."""
    now, before = found
    more = {"prev_kv": kv(before)} if has_before and before is not None else {}
    if now[4]:
        return {"kv": kv(now), **more}
    return {"type": "DELETE", "kv": kv(now), **more}


def write(op: str, answer: Json, header: Json) -> Json:
    """The answer of the gateway.

    Args:
        op: of the request.
        answer: that of the state machine.
        header: what each answer has beside its revision.
    """
    revision = {"revision": str(answer["revision"])}
    return {"header": {**header, **revision}, **_full(_WRITTEN[op](answer))}


def _write_range(answer: Json) -> Json:
    return {"kvs": [kv(each) for each in answer["kvs"]], "more": answer["more"], "count": answer["count"]}


def _write_put(answer: Json) -> Json:
    before = answer.get("prev_kv")
    return {} if before is None else {"prev_kv": kv(before)}


def _write_delete(answer: Json) -> Json:
    return {"deleted": answer["deleted"], "prev_kvs": [kv(each) for each in answer.get("prev_kvs", ())]}


def _write_txn(answer: Json) -> Json:
    names = {op: name.replace("request", "response") for name, op in _OPERATIONS.items()}
    responses = [{names[each["op"]]: write(each["op"], each, {})} for each in answer["responses"]]
    for response in responses:
        if "response_txn" in response:
            response["response_txn"]["header"] = {}  # As etcd has it.
    return {"succeeded": answer["succeeded"], "responses": responses}


_WRITTEN: Final[dict[str, Callable[[Json], Json]]] = {
    "range": _write_range,
    "put": _write_put,
    "delete_range": _write_delete,
    "txn": _write_txn,
    "compact": lambda answer: {},
    "lease_grant": lambda answer: {"ID": answer["id"], "TTL": answer["ttl"]},
    "lease_revoke": lambda answer: {},
    "lease_keepalive": lambda answer: {"ID": answer["id"], "TTL": answer["ttl"]},
    "lease": lambda answer: {
        "ID": answer["id"],
        "TTL": answer["ttl"],
        "grantedTTL": answer["granted"],
        "keys": [base64.b64encode(key).decode() for key in answer["keys"]],
    },
    "leases": lambda answer: {"leases": [{"ID": str(id)} for id in answer["leases"]]},
}


def _full(fields: Json) -> Json:
    """Without what is zero, empty or false; bytes and numbers as texts."""
    return {name: _text(value) for name, value in fields.items() if value}


def _text(value: Any) -> Any:
    if type(value) is bytes:
        return base64.b64encode(value).decode()
    return str(value) if type(value) is int else value
