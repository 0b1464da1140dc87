"""The consensus rules, on two cores: compiled (`_core.pyx`) and pure Python.  This module chooses one of them, once.

raft.py           the rules: elections, replication, reads, changes of members
configuration.py  the members of a group, and quorums
log.py            log, progress of a peer, message (`_core.pyx` has them compiled)
sessions.py       which transition of which session was executed, and its result
requester.py      proposals and reads of another process, with retries
pipeline.py       the queue of proposals, and the loops over appended and applied entries
notices.py        notices of the commit index that wait for the next append
durations.py      how long things take
future.py         the outcome of a proposal (`future_type.pyi` adds the type of its result)

It chooses the compiled core if that is installed and as new as its source, else the Python core.  RAFTPLUG_CORE=cython
or RAFTPLUG_CORE=python forces one.  Both send the same bytes, so a cluster may mix them.  The attributes of this module
are the classes of the chosen core, its `name`, and the reason `why`; `load` returns either core by name.  Import the
classes from here, not from the files above: a process that runs the compiled core never loads those.
"""

from __future__ import annotations

import os
import warnings
from functools import cache
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

from raftplug.core._source import source_hash
from raftplug.errors import InvalidArgument

if TYPE_CHECKING:  # One set of types for both cores; the module globals below are those of the chosen one.
    from raftplug.codec import decode as decode
    from raftplug.codec import encode as encode
    from raftplug.codec import pack as pack
    from raftplug.core.configuration import Configuration as Configuration
    from raftplug.core.durations import CommitLatency as CommitLatency
    from raftplug.core.durations import Durations as Durations
    from raftplug.core.future_type import Future as Future
    from raftplug.core.log import Log as Log
    from raftplug.core.log import Message as Message
    from raftplug.core.log import Progress as Progress
    from raftplug.core.log import Ready as Ready
    from raftplug.core.log import end_of_block as end_of_block
    from raftplug.core.notices import Notices as Notices
    from raftplug.core.pipeline import Calls as Calls
    from raftplug.core.pipeline import Waker as Waker
    from raftplug.core.pipeline import answer as answer
    from raftplug.core.pipeline import append_proposals as append_proposals
    from raftplug.core.pipeline import ends_at as ends_at
    from raftplug.core.pipeline import execute as execute
    from raftplug.core.pipeline import now_us as now_us
    from raftplug.core.raft import Raft as Raft
    from raftplug.core.requester import Requester as Requester
    from raftplug.core.sessions import Sessions as Sessions
    from raftplug.core.sessions import as_reply as as_reply
    from raftplug.core.sessions import check_name as check_name
    from raftplug.core.sessions import decode_bounds as decode_bounds
    from raftplug.core.sessions import decode_open as decode_open
    from raftplug.core.sessions import decode_transition as decode_transition
    from raftplug.core.sessions import encode_open as encode_open
    from raftplug.core.sessions import encode_transition as encode_transition
    from raftplug.storage.blocks import block_parity as block_parity
    from raftplug.storage.blocks import block_sums as block_sums
    from raftplug.storage.blocks import encode_changes as encode_changes
    from raftplug.storage.blocks import encode_record as encode_record
    from raftplug.wire.framing import join_frame as join_frame
    from raftplug.wire.framing import pack_command as pack_command
    from raftplug.wire.framing import split_frame as split_frame
    from raftplug.wire.outbox import Outbox as Outbox
    from raftplug.wire.outbox import Sender as Sender
    from raftplug.wire.outbox import ids_bytes as ids_bytes
    from raftplug.wire.signing import has_mac as has_mac

    name: str
    why: str
    channel: Any  # Classes of `_core.pyx` that take the place of Python's methods in the usual case; None elsewhere.
    tail: Any
    decode_run: Any
    redis_fast_path: Any

_NAMES = (
    *("Log", "Progress", "Message", "Configuration", "Raft", "Ready", "Future", "Calls", "Waker", "Notices", "Outbox"),
    *("Sender", "ids_bytes", "has_mac"),
    *("now_us", "ends_at", "append_proposals", "execute", "answer", "block_sums", "block_parity"),
    *("encode_changes", "encode_record", "end_of_block", "join_frame", "split_frame", "pack_command", "take_sent"),
    *("encode", "decode"),
    *("Durations", "CommitLatency", "Requester", "Sessions", "as_reply", "check_name", "pack"),
    *("encode_open", "decode_open", "decode_bounds", "encode_transition", "decode_transition"),
)


_COMPILED = ("channel", "tail", "decode_run", "redis_fast_path")


class _Unusable(Exception):
    """There is no compiled core, or it was compiled from another source than that of this package."""


def _compiled() -> SimpleNamespace:
    try:
        module = import_module("raftplug._core")
    except ImportError as error:
        raise _Unusable(f"the compiled core is not installed ({error})") from None
    here = Path(__file__).parent.parent
    # Only a source tree has the .pyx; an installed package cannot be stale.
    if (here / "_core.pyx").exists() and source_hash(here) != module.SOURCE_HASH:
        raise _Unusable("the compiled core is older than its source: install raftplug again")
    return _namespace(
        "cython",
        module,
        channel=module.Channel,
        tail=module.Tail,
        decode_run=module.decode_run,
        redis_fast_path=module.RedisFastPath,
    )


def _python() -> SimpleNamespace:
    rules = ("log", "configuration", "raft", "sessions", "requester", "future", "pipeline", "notices", "durations")
    others = ("wire.outbox", "storage.blocks", "wire.framing", "wire.signing", "codec")
    names = (*(f"core.{name}" for name in rules), *others)
    return _namespace("python", *(import_module(f"raftplug.{name}") for name in names))


def _namespace(name: str, *modules: object, **more: object) -> SimpleNamespace:
    # A module also has the names that it imports: the first module of the list defines them.
    found = {key: next(getattr(m, key) for m in modules if hasattr(m, key)) for key in _NAMES}
    return SimpleNamespace(name=name, **found, **{each: more.get(each) for each in _COMPILED})


@cache
def load(name: str) -> SimpleNamespace:
    """The core "cython" or "python": a namespace with its `name` and the classes that this module has.

    Raises:
        InvalidArgument: the name is unknown, or the compiled core is missing or older than its source.
    """
    if name == "python":
        return _python()
    if name != "cython":
        raise InvalidArgument(f"core {name!r} cannot be: use 'cython' or 'python'")
    try:
        return _compiled()
    except _Unusable as reason:
        raise InvalidArgument(f"core 'cython' cannot be used: {reason}") from None


def _choose() -> tuple[str, str]:
    """The name of the core to use, and the reason in a sentence."""
    wanted = os.environ.get("RAFTPLUG_CORE", "").strip().lower() or "auto"
    if wanted not in ("auto", "cython", "python"):
        raise InvalidArgument(f"RAFTPLUG_CORE={wanted} cannot be: use auto, cython or python")
    if wanted != "auto":
        return wanted, f"RAFTPLUG_CORE={wanted} asks for it"
    try:
        _compiled()
    except _Unusable as reason:
        warnings.warn(f"raftplug runs in pure Python, several times slower: {reason}", RuntimeWarning, stacklevel=2)
        return "python", str(reason)
    return "cython", "the compiled core is installed"


def __getattr__(attribute: str) -> Any:
    """Choose at the first use, not at the import: the compiled core itself imports modules of this package."""
    if attribute not in (*_NAMES, *_COMPILED, "name", "why"):
        raise AttributeError(f"module 'raftplug.core' has no attribute {attribute!r}")
    name, why = _choose()
    globals().update(vars(load(name)), why=why)
    return globals()[attribute]
