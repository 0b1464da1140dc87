"""The objects that odd_calls.py calls, its *subjects*, and the valid arguments from which it derives invalid ones.

Each table is keyed by the name of a class of the cores, or by "functions" for a core's plain functions.  Its entries
are functions of the core (`c`), since every call needs new objects.  A class that joins needs an entry in `SUBJECTS`,
`CONSTRUCTORS`, `METHODS` and `USES`; a new public method needs one in `METHODS`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

from raftplug.base.constants import (
    APPEND,
    APPEND_RESPONSE,
    LEADER,
    LIMIT,
    PRE_VOTE_RESPONSE,
    SNAPSHOT,
    TRANSITION,
    VOTE_RESPONSE,
    Limits,
)

_MOST_MEDDLINGS = 20  # In one call, which might otherwise never end.
_TIMING = (0, 1000, 100, lambda n: 0)  # Raft's arguments after the term and the vote: now, two timeouts, and `draw`.


def a_log(core: Any) -> Any:
    log = core.Log()
    for i in range(5):
        log.append(1 + i // 2, TRANSITION, b"payload %d" % i)
    return log


def a_block(core: Any) -> bytes:
    return bytes(a_log(core).slice(1, 6))


def a_raft(core: Any, id: Any = "a", members: Any = ("a",), log: Any = None) -> Any:
    configuration = core.Configuration(list(members))
    return core.Raft(id, configuration, log or core.Log(), 16, None, *_TIMING)


def a_leader(core: Any) -> Any:
    """The leader of three, one of which answers."""
    raft = a_raft(core, members=("a", "b", "c"))
    raft.tick(10**6)
    raft.step(core.Message(PRE_VOTE_RESPONSE, raft.term + 1, flag=True), "b")
    raft.ready()
    raft.persisted()
    raft.step(core.Message(VOTE_RESPONSE, raft.term, flag=True), "b")
    raft.ready()
    raft.persisted()
    raft.step(core.Message(APPEND_RESPONSE, raft.term, index=1, hint=1, flag=True), "b")
    if raft.role != LEADER or raft.commit != 1:
        raise AssertionError(raft.role)
    return raft


def a_calls(core: Any) -> Any:
    calls = core.Calls(lambda: 5, lambda: None, lambda: None)
    calls.add(("a", b"x", core.Future(), 1))
    calls.add((None, 1))
    return calls


def a_used_future(core: Any) -> Any:
    future = core.Future()
    future.set_result(1)
    return future


def a_long_log(core: Any) -> Any:
    log = a_log(core)
    for _ in range(3):
        log.append(9, TRANSITION, b"more")
    return log


def _after(subject: Any, *steps: Callable[[Any], object]) -> Any:
    """Return the subject after these calls of it."""
    for step in steps:
        step(subject)
    return subject


# The states in which each class is tried, by name.  `__init__` is also called again on an object in the first state.
SUBJECTS: dict[str, dict[str, Callable[[Any], Any]]] = {
    "Log": {
        "used": a_log,
        "empty": lambda c: c.Log(),
        "at the end": lambda c: c.Log(LIMIT - 3, 5, 1),
        "compacted": lambda c: _after(a_log(c), lambda log: log.compact(4)),
    },
    "Progress": {
        "made": lambda c: c.Progress("b", 1, 0),
        "used": lambda c: _after(c.Progress("b", 1, 0), lambda p: p.advance(5), lambda p: p.advance(9)),
        "at the end": lambda c: c.Progress("b", LIMIT - 1, LIMIT - 1),
    },
    "Message": {
        "made": lambda c: c.Message(APPEND, 1, 2, 3, 4, 5, 6, True, b"data"),
        "decoded": lambda c: c.Message.decode(c.Message(APPEND, LIMIT - 1).encode()),
    },
    "Configuration": {
        "made": lambda c: c.Configuration(["a", "b", "c"], learners=["d"], joining=["d"], directory_ids={"a": b"disk"}),
        "joint": lambda c: c.Configuration(["a", "b"]).enter_joint(c.Configuration(["c"])),
        "empty": lambda c: c.Configuration([]),
    },
    "Raft": {
        "alone": a_raft,
        "leads": a_leader,
        "follows": lambda c: _after(a_raft(c, members=("a", "b")), lambda r: r.step(c.Message(APPEND, 99), "b")),
        "full": lambda c: a_raft(c, log=c.Log(LIMIT - 2, 5, 1)),
    },
    "Ready": {
        "made": lambda c: c.Ready(),
        "of a turn": lambda c: _after(a_raft(c), lambda r: r.tick(10**6)).ready(),
    },
    "Future": {"pending": lambda c: c.Future(), "done": a_used_future},
    "Calls": {"used": a_calls},
    "Durations": {"used": lambda c: _after(c.Durations(), lambda d: d.add(5)), "empty": lambda c: c.Durations()},
    "functions": {"module": lambda c: c},
}

# Valid arguments, with which each method does something.
METHODS: dict[str, dict[str, Callable[[Any], tuple[Any, ...]]]] = {
    "Log": {
        "append": lambda c: (3, TRANSITION, b"new"),
        "bytes_between": lambda c: (5, 6),
        "checksum_at": lambda c: (5,),
        "check_block": lambda c: (a_block(c), 0, 9),
        "compact": lambda c: (5,),
        "entries": lambda c: (5, 6),
        "extend": lambda c: (a_block(c) + a_long_log(c).slice(6, 9), 6),
        "find": lambda c: (TRANSITION, 5),
        "fit": lambda c: (5, 100),
        "kind_at": lambda c: (5,),
        "payload_at": lambda c: (5,),
        "reset": lambda c: (3, 2, 1),
        "restore": lambda c: (a_long_log(c).slice(1, 9),),
        "slice": lambda c: (5, 6),
        "term_at": lambda c: (5,),
        "truncate": lambda c: (5,),
    },
    "Progress": {"advance": lambda c: (7,), "in_flight": lambda c: ()},
    "Message": {
        "decode": lambda c: (c.Message(APPEND, 1).encode(),),
        **dict.fromkeys(("agrees", "candidate_mark", "encode", "is_notice", "is_removal"), lambda c: ()),
        **dict.fromkeys(("is_transfer", "read_round", "repair_bound", "verified_index"), lambda c: ()),
    },
    "Configuration": {
        "decode": lambda c: (c.Configuration(["a"]).encode(),),
        "encode": lambda c: (),
        "from_plain": lambda c: (c.Configuration(["a"]).plain(),),
        "has_quorum": lambda c: ({"a", "b"},),
        "is_voter": lambda c: ("a",),
        "leave_joint": lambda c: (),
        "may_lead": lambda c: ("a",),
        "members": lambda c: (),
        "plain": lambda c: (),
        "enter_joint": lambda c: (c.Configuration(["b"]),),
    },
    "Raft": {
        "applicable": lambda c: (),
        "change": lambda c: (c.Configuration(["a", "b"]),),
        "configuration_at": lambda c: (1,),
        "deadline": lambda c: (),
        "doubt_leader": lambda c: (),
        "draw_election_timer": lambda c: (),
        "install": lambda c: (
            SimpleNamespace(index=9, term=9, checksum=1),
            c.Configuration(["a", "b"]),
            c.Message(SNAPSHOT, 99, 9, 9),
            "b",
        ),
        "is_displaced": lambda c: (),
        "is_early": lambda c: (c.Message(APPEND, 1), "b"),
        "has_news": lambda c: (),
        "take_reads": lambda c: (),
        "is_idle": lambda c: (),
        "persisted": lambda c: (),
        "propose": lambda c: (TRANSITION, b"x"),
        "read": lambda c: ("request", True),
        "ready": lambda c: (True,),
        "resign": lambda c: (),
        "ask_all": lambda c: (),
        "resume": lambda c: (1,),
        "quiesce": lambda c: (),
        "repair": lambda c: (7, 1),
        "set_configuration": lambda c: (c.Configuration(["a", "b"]),),
        "set_time": lambda c: (10**7,),
        "set_timeout": lambda c: (10**7,),
        "snapshot_stored": lambda c: (1, 0),
        "step": lambda c: (c.Message(APPEND, 99, 0, 0, 1, 0, 0, False, a_block(c)), "b"),
        "tick": lambda c: (10**7,),
        "transfer": lambda c: ("b",),
        "unquiesce": lambda c: (True,),
    },
    "Ready": {},
    "Future": {
        "add_done_callback": lambda c: (lambda future: None,),
        "cancel": lambda c: (),
        "cancelled": lambda c: (),
        "done": lambda c: (),
        "exception": lambda c: (0.0,),
        "note_entry": lambda c: (1, 2),
        "note_start": lambda c: (c.Meter(lambda: 2), 1),
        "note_weight": lambda c: (2,),
        "result": lambda c: (0.0,),
        "running": lambda c: (),
        "set_exception": lambda c: (ValueError("set"),),
        "set_result": lambda c: (1,),
        "when_done": lambda c: (lambda future: None,),
    },
    "Calls": {
        "add": lambda c: (("a", b"x", c.Future(), 1),),
        "propose": lambda c: ("a", b"x", 1.5),
        "admit": lambda c: (1, 9, 99),
        "begin_sleep": lambda c: (),
        "end_sleep": lambda c: (),
        "put_back": lambda c: ([(None, 1)],),
        "take": lambda c: (2, deque()),
    },
    "Durations": {"add": lambda c: (7, 2), "plain": lambda c: ()},
    "functions": {
        "answer": lambda c: (1, [(1, 1, b"x")], [(0, "result")], {1: (1, 5, c.Future())}, True, lambda *_: None),
        "append_proposals": lambda c: (a_leader(c), deque([("d", b"x", c.Future(), 5)]), {}, 1, 99, lambda *_: None),
        "execute": lambda c: (
            *(1, [(1, 1, b"x")], 0, 1, lambda transition: 5, lambda payload: payload, lambda value: (0, value)),
            *(lambda error: "failed", lambda *_: (0, None), []),
        ),
        "block_parity": lambda c: (bytes(range(256)) * 40, 100),
        "block_sums": lambda c: (bytes(range(256)) * 40, 100),
        "bulk_crc32": lambda c: (bytes(range(256)) * 40, 100),
        "now_us": lambda c: (),
    },
}
# With an odd timeout these could wait for ever, so they get one only on a future that is done.
FOREVER = {("Future", "exception"), ("Future", "result")}

# Valid arguments of each constructor, the optional ones too.
CONSTRUCTORS: dict[str, Callable[[Any], tuple[Any, ...]]] = {
    "Log": lambda c: (3, 2, 1),
    "Progress": lambda c: ("b", 1, 0),
    "Message": lambda c: (APPEND, 1, 2, 3, 4, 5, 6, True, b"data"),
    "Configuration": lambda c: (["a", "b"], ["a"], ["d"], ["d"], {"a": b"disk"}, ["b"]),
    "Raft": lambda c: (
        *("a", c.Configuration(["a"]), c.Log(), 1, None, *_TIMING),
        *(Limits(), b"disk" * 4, False),
    ),
    "Ready": lambda c: (),
    "Future": lambda c: (),
    "Calls": lambda c: (lambda: 5, lambda: None, lambda: None),
    "Durations": lambda c: (),
}


def a_turn(raft: Any) -> list[Any]:
    """Three turns of a replica that nobody answers."""
    for _ in range(3):
        ready = raft.ready()
        if ready.write:
            raft.persisted()
        raft.tick(min(raft.now + 1000, LIMIT - 1))
    return [raft.role, raft.term, raft.commit, raft.log.last_index, len(raft.progress)]


def all_of(log: Any) -> list[Any]:
    first = log.base_index + 1
    end = log.last_index + 1
    return [repr(log), len(log), log.slice(first, end), log.entries(first, end)]


# Each uses all that a subject (`s`) holds, and describes it.  Memory that a call has corrupted or freed shows here.
USES: dict[str, Callable[[Any], Any]] = {
    "Log": all_of,
    "Progress": lambda s: [s.in_flight(), repr(s)],
    "Message": lambda s: s.encode(),
    "Configuration": lambda s: [repr(s), s.has_quorum(set(s.members()))],
    "Raft": a_turn,
    "Ready": lambda s: [s.write, s.term, s.first, s.block],
    "Future": lambda s: [s.done(), repr(s)],
    "Calls": lambda s: [len(s), s.sleeping, s.closed],
    "Durations": lambda s: s.plain(),
    "functions": lambda s: None,
}


def meddling(core: Any, name: str, subject: Any) -> Callable[[], object]:
    """Return the function with which a `Meddler` changes this subject.  It replaces or moves what the subject holds."""
    steps = 0

    def meddle() -> None:
        nonlocal steps
        steps += 1
        if steps > _MOST_MEDDLINGS:
            return
        if name == "Log":
            if steps % 2:
                subject.reset(0, 0, 0)
            else:
                subject.append(9, 1, b"y" * 5000)
        elif name == "Progress":
            subject.__init__("c", 1, 0)
            subject.advance(3)
        elif name == "Message":
            subject.__init__(APPEND, 1)
        elif name == "Configuration":
            subject.__init__(["x"])
        elif name == "Raft":
            if steps % 2:
                subject.set_configuration(core.Configuration(["z"]))
            else:
                subject.__init__("z", core.Configuration(["z"]), core.Log(), 0, None, *_TIMING)
        elif name in ("Future", "Durations"):
            subject.__init__()
        elif name == "Calls":
            subject.take(9, deque())

    return meddle
