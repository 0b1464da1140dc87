"""The hash of the source of the compiled core: setup.py compiles it in, and `raftplug.core` compares it.

This module imports no other one of the package, because setup.py runs it before the package is installed.
"""

from __future__ import annotations

import hashlib
from pathlib import Path

SOURCES = (
    "_core.pyx",
    "client/loan.py",
    "client/loop.py",
    "core/configuration.py",
    "core/durations.py",
    "wire/framing.pxi",
    "core/future.py",
    "storage/commit_record.pxi",
    "storage/outcomes.py",
    "storage/tail.pxi",
    "core/notices.py",
    "wire/outbox.py",
    "core/pipeline.py",
    "core/plain.pxi",
    "core/raft.py",
    "core/requester.py",
    "core/sessions.py",
    "wire/signing.py",
    "node/admission.py",
    "transport/redis/channel.pxi",
    "transport/redis/fast_path.py",
    "node/deadlines.py",
    "node/gathering.py",
    "node/group_commit.py",
    "node/turn.py",
    "replica/applier.py",
    "replica/checksums.pxi",
    "replica/driver.py",
    "replica/execution.py",
    "replica/job.py",
    "replica/leadership.py",
    "replica/pace.py",
    "replica/proposals.py",
    "replica/quiescence.py",
    "replica/reads.py",
    "wire/remote_caller.py",
    "replica/requests.py",
    "replica/stuck.py",
    "replica/ticks.py",
    "replica/transition_states.py",
    "replica/versions.py",
)


def source_hash(directory: Path) -> str:
    """A digest of the files in `directory` that `_core.pyx` compiles; a missing one counts as empty."""
    digest = hashlib.blake2b(digest_size=16)
    for name in SOURCES:
        path = directory / name
        text = path.read_text(encoding="utf-8") if path.exists() else ""
        digest.update(f"{name}\0{text}\0".encode())
    return digest.hexdigest()
