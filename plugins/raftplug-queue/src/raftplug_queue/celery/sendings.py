"""Tells a workflow that is sent again from one that is delivered again: both repeat the ids of a frozen signature.

Each *sending* of a task or chord has a token.  A running task derives the tokens of what it sends from its own, so a
second run of the same job repeats them, and nothing else does.
"""

from __future__ import annotations

import secrets
from collections import Counter
from hashlib import blake2b
from typing import Final

from raftplug_queue.celery import worker

SENDING: Final = "raftplug_sending"
"""The name of the token among a message's properties."""


def token_of(id: str) -> str:
    """Return the token for the task or chord with this id, which the caller is about to send."""
    if (request := worker.running()) is None:
        return secrets.token_hex(8)
    properties = request.properties or {}
    own = str(properties.get(SENDING) or str(properties.get("delivery_tag")).rpartition(".")[2])  # Or the job's id.
    if id == request.id:  # A retry or a replacement.
        return own
    sent = vars(request).setdefault("_raftplug_sent", Counter())
    sent[id] += 1
    # The task's successors are the same whichever retry reaches them; what its own code sends is new in each.
    is_successor = request.retries and str(id) in repr((request.chain, request.callbacks, request.errbacks))
    return blake2b(
        repr((own, id, sent[id], 0 if is_successor else request.retries)).encode(), digest_size=8
    ).hexdigest()
