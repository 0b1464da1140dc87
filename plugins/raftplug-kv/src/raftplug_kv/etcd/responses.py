"""Translates the state machine's results and errors into etcd responses and errors."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from raftplug.errors import (
    CallerError,
    ClusterError,
    QueryFailed,
    QuotaExceeded,
    SessionExpired,
    TooLarge,
    TransitionFailed,
    Unavailable,
)
from raftplug.outcomes import was_executed
from raftplug_kv.errors import InvalidRequest, KVError, LeaseExists, LeaseNotFound, OutOfRange, ResponseTooLarge
from raftplug_kv.etcd.requests import Json

_ERRORS: Final = (InvalidRequest, LeaseNotFound, LeaseExists, OutOfRange, ResponseTooLarge)
_CODES: Final = {each.__name__: each.code for each in _ERRORS}
_KV_FIELDS: Final = ("key", "value", "create_revision", "mod_revision", "version", "lease")


class Unimplemented(KVError):
    """raftplug does not implement this etcd feature; the message names the alternative."""

    code = 12


class AuthenticationOff(KVError):
    """Authentication was requested, but the service has no tokens configured."""

    code = 9


class Responses:
    """Builds etcd's messages as dicts.  `scalar` converts bytes and 64-bit numbers to their JSON or protobuf form."""

    def __init__(self, scalar: Callable[[Any], Any]) -> None:
        self.scalar = scalar

    def fields(self, fields: Json) -> Json:
        """Build a message, omitting fields that are zero, empty or false."""
        scalar = self.scalar
        return {name: scalar(value) for name, value in fields.items() if value}

    def kv(self, found: list[Any]) -> Json:
        """Build a KeyValue message from `[key, value, create revision, mod revision, version, lease]`."""
        scalar = self.scalar  # Like `fields`, but without an intermediate dict, because this runs for each key.
        return {name: scalar(value) for name, value in zip(_KV_FIELDS, found, strict=True) if value}

    def event(self, found: list[Any], has_before: bool) -> Json:
        """Build a watch Event message from `found`, a key's new and previous state.  Version 0 means a deletion.

        The previous state is included only if `has_before` is set.
        """
        now, before = found
        more = {"prev_kv": self.kv(before)} if has_before and before is not None else {}
        return {"kv": self.kv(now), **more} if now[4] else {"type": "DELETE", "kv": self.kv(now), **more}

    def write(self, op: str, answer: Json, header: Json) -> Json:
        """Build the etcd response from the state machine's result for `op`.  The revision is added to `header`."""
        return {
            "header": {**header, "revision": self.scalar(answer["revision"])},
            **self.fields(self._body(op, answer)),
        }

    def _body(self, op: str, answer: Json) -> Json:
        match op:
            case "range":
                return {"kvs": [*map(self.kv, answer["kvs"])], "more": answer["more"], "count": answer["count"]}
            case "put":
                return {"prev_kv": self.kv(answer["prev_kv"])} if answer.get("prev_kv") else {}
            case "delete_range":
                return {"deleted": answer["deleted"], "prev_kvs": [*map(self.kv, answer.get("prev_kvs", ()))]}
            case "txn":
                return {"succeeded": answer["succeeded"], "responses": [*map(self._in_txn, answer["responses"])]}
            case "lease_grant" | "lease_keepalive":
                return {"ID": answer["id"], "TTL": answer["ttl"]}
            case "lease":
                keys = [*map(self.scalar, answer["keys"])]
                return {"ID": answer["id"], "TTL": answer["ttl"], "grantedTTL": answer["granted"], "keys": keys}
            case "leases":
                return {"leases": [{"ID": self.scalar(id)} for id in answer["leases"]]}
        return {}

    def _in_txn(self, answer: Json) -> Json:
        """Build the etcd ResponseOp message for the result of one operation in a transaction."""
        response = self.write(answer["op"], answer, {})
        if answer["op"] == "txn":
            response["header"] = {}  # etcd sends an empty header for a nested txn.
        return {f"response_{answer['op']}": response}


def status_of(error: Exception) -> tuple[str, int]:
    """Return etcd's message and gRPC code for an error.  etcd clients recognize errors by the exact message."""
    executed = was_executed(error)
    match error:
        case QuotaExceeded() if executed is False:
            return "etcdserver: mvcc: database space exceeded", 8
        case KVError():
            return str(error), error.code
        case _ if executed is None:
            return "etcdserver: request timed out" if isinstance(error, ClusterError) else f"etcdserver: {error}", 14
        case TransitionFailed() | QueryFailed():
            return error.message, code_of(error)
        case _ if executed:  # It was executed, so avoid any code that implies that nothing changed.
            return f"etcdserver: {error}", 14
        case TooLarge():
            return "etcdserver: request is too large", InvalidRequest.code
        case Unavailable():
            return "etcdserver: no leader", 14
        case CallerError() if not isinstance(error, SessionExpired):
            return f"etcdserver: {error}", InvalidRequest.code
    return f"etcdserver: {error}", 14


def code_of(error: TransitionFailed | QueryFailed) -> int:
    """Return the gRPC status code for an error of the state machine."""
    return _CODES.get(error.kind, InvalidRequest.code)
