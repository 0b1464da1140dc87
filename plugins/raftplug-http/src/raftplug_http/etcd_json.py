"""Converts between the JSON of etcd's gateway and the requests and responses of the "kv" state machine.

Bytes are encoded in base64.  64-bit integers are strings in responses, and may be strings or numbers in requests.
Responses omit fields that are zero, empty or false.
"""

from __future__ import annotations

from binascii import b2a_base64
from typing import Any, Final

from raftplug_kv.etcd import Responses
from raftplug_kv.etcd import read as read


def _text(value: Any) -> Any:
    if type(value) is bytes:
        return b2a_base64(value, newline=False).decode()
    return str(value) if type(value) is int else value


JSON: Final = Responses(_text)
kv, event, write = JSON.kv, JSON.event, JSON.write
