"""Planted bugs of the answers that a node pushes to a watch."""

from mutants.mutant import Mutant

_WAITING = "client/waiting.py"
_TEST = "plugins/raftplug-kv/tests/test_kv_pushes.py::test_"

MUTANTS = (
    Mutant(
        "pushes: an answer from another cursor is accepted",
        _WAITING,
        "Waiting._continues",
        "cursor == self._cursor and ",
        "",
        faults=("wall_jump", "isolate"),
    ),
    Mutant(
        "pushes: an old answer from a recurring cursor is accepted",
        _WAITING,
        "Waiting._continues",
        " and (not cursor or index >= self._stream.index)",
        "",
        tests=(f"{_TEST}a_repeated_push_is_ignored_although_its_cursor_has_recurred",),
    ),
    Mutant(
        "pushes: a fresh poll asks again without a quorum",
        _WAITING,
        "Waiting.ask",
        "self._seen if stream.is_fresh else stream.index",
        "stream.index",
        tests=(f"{_TEST}a_fresh_poll_times_out_only_after_a_query_that_was_sent_for_it",),
    ),
    Mutant(
        "pushes: a mirror keeps its series after a fetch",
        "kit/mirror/follower.py",
        "Follower._fetch",
        "self._series = None",
        "pass",
        tests=(f"{_TEST}a_delayed_push_does_not_undo_the_refresh_of_a_mirror",),
    ),
)
