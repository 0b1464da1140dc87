"""Mutants of the outbox's lanes, batches and kept messages, from protocol 9 on."""

from mutants.mutant import Mutant

_BACKLOG = "classes/ledger/backlog.py"
_TEST = "tests/classes/ledger/test_outbox_lanes.py::test_"

MUTANTS = (
    Mutant(
        "a message does not wait in its lane",
        _BACKLOG,
        "Backlog.publish",
        "None if waits else due",
        "due",
        tests=(_TEST + "lane_delivers_a_message_only_after_the_earlier_ones_were_acknowledged",),
    ),
    Mutant(
        "removing a waiting message releases its lane's head again",
        "classes/ledger/lanes.py",
        "Lanes.remove",
        " and head > id",
        "",
        tests=(_TEST + "lane_delivers_a_message_only_after_the_earlier_ones_were_acknowledged",),
    ),
    Mutant(
        "all objects share a lane",
        "classes/ledger/lanes.py",
        "lane_id",
        "[owner, name]",
        "[name]",
        tests=(_TEST + "objects_have_separate_lanes_of_the_same_name",),
    ),
    Mutant(
        "a snapshot forgets the messages in lanes",
        _BACKLOG,
        "Backlog.plain",
        "not any(held)",
        "not self.failed",
        tests=(_TEST + "lane_delivers_a_message_only_after_the_earlier_ones_were_acknowledged",),
    ),
    Mutant(
        "a redelivery joins a batch",
        _BACKLOG,
        "Backlog.receive_many",
        "row.tag or room < 0",
        "room < 0",
        tests=(_TEST + "batch_is_bounded_in_count_and_bytes_and_a_redelivery_comes_alone",),
    ),
    Mutant(
        "a batch has no size limit",
        _BACKLOG,
        "Backlog.receive_many",
        "row.tag or room < 0",
        "row.tag",
        tests=(_TEST + "batch_is_bounded_in_count_and_bytes_and_a_redelivery_comes_alone",),
    ),
    Mutant(
        "a worker whose lease has ended keeps the message",
        _BACKLOG,
        "Backlog.keep",
        "not self._is_leased(id, attempt)",
        "id not in self.leases",
        tests=(_TEST + "kept_message_survives_a_restart_and_blocks_its_lane_until_it_is_retried",),
    ),
    Mutant(
        "a retried message keeps its used attempts",
        _BACKLOG,
        "Backlog.retry",
        "-row.tag",
        "0",
        tests=(_TEST + "kept_message_survives_a_restart_and_blocks_its_lane_until_it_is_retried",),
    ),
    Mutant(
        "a held message counts as the newest",
        _BACKLOG,
        "Backlog._is_newest",
        "not (self.waiting or self.failed)",
        "True",
        tests=(_TEST + "newest_reserve_goes_to_the_newest_message_that_is_neither_waiting_nor_kept",),
    ),
    Mutant(
        "a retried message does not count as the newest",
        _BACKLOG,
        "Backlog._release",
        "self._note_unheld(id)",
        "pass",
        tests=(_TEST + "newest_reserve_goes_to_the_newest_message_that_is_neither_waiting_nor_kept",),
    ),
    Mutant(
        "an overfull outbox delivers batches",
        _BACKLOG,
        "Backlog.receive_many",
        "limit = 1",
        "pass",
        tests=(_TEST + "batch_has_one_message_while_the_outbox_is_well_over_its_limit",),
    ),
    Mutant(
        "a batch is executed before protocol 9",
        "classes/execution.py",
        "Executor.apply_at",
        " and rules.has_lanes",
        "",
        tests=(_TEST + "entry_before_protocol_9_is_refused_as_by_earlier_releases_and_a_timer_waits",),
    ),
    Mutant(
        "a timer that needs a lane fails before protocol 9",
        "old_data/class_rules.py",
        "needs_later_rules",
        " or NEEDS_LANES in str(raised)",
        "",
        tests=(_TEST + "entry_before_protocol_9_is_refused_as_by_earlier_releases_and_a_timer_waits",),
    ),
)
