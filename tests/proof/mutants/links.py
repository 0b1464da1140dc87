"""Bugs in the pacing of bulk data."""

from mutants.mutant import Mutant

TESTS = "tests/replica/test_slow_links.py"

MUTANTS = (
    Mutant(
        "heartbeats wait behind bulk",
        "wire/lanes.py",
        "Lanes.pace",
        " + _heartbeats(items)",
        "",
        tests=(f"{TESTS}::test_a_large_entry_is_sent_once_and_costs_no_election",),
    ),
    Mutant(
        "the window ignores the link's delay",
        "wire/window.py",
        "Window.measure",
        "min(size, self._most)",
        "self._most",
        tests=(f"{TESTS}::test_a_large_entry_is_sent_once_and_costs_no_election",),
    ),
    Mutant(
        "a lost receipt stalls the lane",
        "wire/lanes.py",
        "Lanes.tick",
        "elif lane.bursts and",
        "elif False and",
        tests=(f"{TESTS}::test_a_transfer_survives_lost_fragments_and_receipts",),
    ),
    Mutant(
        "an older release gets fragments",
        "wire/lanes.py",
        "Lanes.pace",
        "self._protocol_of(target) < _HAS_FRAGMENTS",
        "False",
        tests=(f"{TESTS}::test_an_older_release_gets_whole_items",),
    ),
    Mutant(
        "a request is retried while its answer arrives",
        "core/requester.py",
        "Requester._on_due",
        "self._is_on_its_way(call)",
        "False",
        tests=(f"{TESTS}::test_large_requests_and_answers_are_sent_once",),
    ),
    Mutant(
        "a lost request waits for an idle link",
        "core/requester.py",
        "Requester._is_on_its_way",
        " and self._answered <= call.barrier",
        "",
        tests=(f"{TESTS}::test_a_lost_request_is_retried_though_other_data_keeps_arriving",),
    ),
    Mutant(
        "a piece is requested again while it arrives",
        "storage/snapshot_transfer.py",
        "SnapshotDownload.on_progress",
        "self._retry_at = now + self._timeout_us",
        "pass",
        tests=(f"{TESTS}::test_a_snapshot_is_sent_once",),
    ),
    Mutant(
        "a download does not back off",
        "storage/snapshot_transfer.py",
        "SnapshotDownload.wanted",
        "2 * self._timeout_us",
        "self._timeout_us",
        tests=(f"{TESTS}::test_a_download_backs_off_while_nothing_arrives",),
    ),
    Mutant(
        "fragments are joined in the wrong order",
        "wire/lanes.py",
        "Lanes._assemble",
        "join(parts)",
        "join(parts[::-1])",
        faults=("slow_link",),
    ),
)
