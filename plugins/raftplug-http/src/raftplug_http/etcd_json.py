"""The JSON of etcd's gateway, and the requests and answers of the state machine "kv".

Bytes are base64.  Numbers of 64 bits are texts in answers, and texts or numbers in requests.  An answer leaves out what
is zero, empty or false.
"""

from __future__ import annotations

import base64
from typing import Any, Final

from raftplug_kv.etcd import Responses
from raftplug_kv.etcd import read as read


def _text(value: Any) -> Any:
    if type(value) is bytes:
        return base64.b64encode(value).decode()
    return str(value) if type(value) is int else value


JSON: Final = Responses(_text)
kv, event, write = JSON.kv, JSON.event, JSON.write
