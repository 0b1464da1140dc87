"""Snapshots: made, fetched, stored."""

from mutants.mutant import Mutant

SNAPSHOTS = "replica/snapshots/snapshots.py"
MACHINES = "testing/simulation/machines.py"

MUTANTS = (
    Mutant(
        "number of a piece ignored",
        "storage/snapshot_transfer.py",
        "SnapshotDownload.take",
        "self._arrived.setdefault(number, data)",
        "self._arrived.setdefault(next(each for each in self._asked if each not in self._arrived), data)",
        faults=("snapshot_piece_lost", "isolate", "lose_disk"),
    ),
    Mutant(
        "damaged piece taken",
        "storage/snapshot_transfer.py",
        "decode_piece",
        " or bulk_crc32(data, number) != checksum",
        "",
    ),
    Mutant(
        "pieces count as stored before they are",
        "replica/snapshots/install.py",
        "Installer.written",
        "        else:\n            self._end_download_if_complete(writing)",
        "        elif writing.download is not None:\n            writing.download.have = writing.snapshot.count\n            self._end_download_if_complete(writing)",
    ),
    Mutant(
        "current snapshot dropped while it is fetched",
        SNAPSHOTS,
        "Snapshots.adopt",
        "self._is_fetched(replaced, now)",
        "False",
    ),
    Mutant(
        "snapshot that grows while it is written",
        MACHINES,
        "_Streaming.stream_snapshot",
        "return (captured[at : at + 50] for at in range(0, len(captured), 50))",
        "return (codec.encode(self.create_snapshot(index, term).data)[at : at + 50] for at in range(0, len(captured), 50))",
        faults=("slow_apply", "crash", "operator_snapshot", "lose_disk"),
    ),
    Mutant(
        "each new offer begins a fetch again",
        "replica/snapshots/install.py",
        "Installer._consider_offer",
        "if download is not None and not self.is_stalled(now):",
        "if False:",
        tests=(
            "tests/replica/snapshots/test_snapshots.py::test_slow_download_is_not_restarted_by_offers_of_newer_snapshots",
        ),
    ),
    Mutant(
        "pieces of a snapshot that was overtaken stay",
        SNAPSHOTS,
        "Snapshots.abandon_making",
        "self.discard(self.making.slot, self.making.count)",
        "pass",
        tests=(
            "tests/replica/snapshots/test_snapshots.py::test_unfinished_snapshot_superseded_by_a_download_leaves_no_pieces_on_disk",
        ),
    ),
    Mutant(
        "pieces of a fetch that was given up stay",
        "replica/snapshots/install.py",
        "Installer._abandon",
        "self._store.discard(coming.snapshot.slot, count)",
        "pass",
        tests=(
            "tests/replica/snapshots/test_snapshots.py::test_downloaded_snapshot_with_a_wrong_digest_is_refused_and_downloaded_again",
        ),
    ),
    Mutant(
        "a fetch does not turn to the new leader",
        "replica/snapshots/install.py",
        "Installer._consider_offer",
        "download.turn_to(source)",
        "pass",
        tests=(
            "tests/replica/snapshots/test_snapshots.py::test_download_switches_to_the_new_leader_when_the_old_leader_is_dead",
        ),
    ),
    Mutant(
        "pieces of the snapshot before stay",
        SNAPSHOTS,
        "Snapshots.adopt",
        "self.discard(obsolete.slot, obsolete.count)",
        "pass",
        tests=("tests/replica/snapshots/test_snapshots.py::test_superseded_snapshots_leave_no_pieces_on_any_disk",),
    ),
    Mutant(
        "pieces of a snapshot that was fetched stay",
        SNAPSHOTS,
        "Snapshots.discard_previous",
        "self.discard(self._previous.slot, self._previous.count)",
        "pass",
        tests=(
            "tests/replica/snapshots/test_snapshots.py::test_leader_keeps_a_snapshot_and_the_following_log_while_it_is_being_downloaded",
        ),
    ),
    Mutant(
        "a lost piece is not asked for again",
        "storage/snapshot_transfer.py",
        "SnapshotDownload.wanted",
        "number not in self._flying",
        "number not in self._asked",
        tests=("tests/replica/snapshots/test_snapshots.py::test_lost_pieces_are_asked_for_again",),
    ),
    Mutant(
        "the snapshot before is given to nobody",
        SNAPSHOTS,
        "Snapshots.on_request",
        "in self._durable()",
        "in self._durable()[:1]",
        tests=(
            "tests/replica/snapshots/test_snapshots.py::test_slow_download_is_not_restarted_by_offers_of_newer_snapshots",
        ),
    ),
    Mutant(
        "who fetches a snapshot is not noticed",
        SNAPSHOTS,
        "Snapshots.on_request",
        "self._record_request(snapshot.slot, source, now)",
        "pass",
        tests=(
            "tests/replica/snapshots/test_snapshots.py::test_slow_download_is_not_restarted_by_offers_of_newer_snapshots",
        ),
    ),
    Mutant(
        "a complete fetch is forgotten by a restart",
        "replica/snapshots/install.py",
        "Installer._begin_download",
        "self._end_download_if_complete(self.coming)",
        "pass",
        tests=(
            "tests/replica/snapshots/test_snapshots.py::test_download_completed_just_before_a_crash_is_installed_after_the_restart",
        ),
    ),
    Mutant(
        "what a restart finds left over stays",
        SNAPSHOTS,
        "Snapshots.__init__",
        "deque(stored.leftovers)",
        "deque()",
        tests=(
            "tests/replica/snapshots/test_snapshots.py::test_restart_deletes_an_unfinished_snapshots_pieces_without_harming_the_next_snapshot",
        ),
    ),
    Mutant(
        "a slot is used that is left over",
        SNAPSHOTS,
        "Snapshots.__init__",
        "slots = [leftover.slot for leftover in stored.leftovers]",
        "slots = []",
        tests=(
            "tests/replica/snapshots/test_snapshots.py::test_restart_deletes_an_unfinished_snapshots_pieces_without_harming_the_next_snapshot",
        ),
    ),
    Mutant(
        "a machine's own bytes begin too early",
        "storage/snapshot_format.py",
        "Reader.stream",
        "skip = max(0, skip - len(piece))",
        "skip = 0",
        tests=("tests/replica/snapshots/test_snapshots.py::test_snapshot_reads_back_unchanged_for_any_piece_size",),
    ),
    Mutant(
        "who turned to another source asks nothing",
        "storage/snapshot_transfer.py",
        "SnapshotDownload.turn_to",
        "self.gone = False",
        "pass",
        tests=(
            "tests/replica/snapshots/test_snapshots.py::test_download_asks_the_new_source_after_the_first_no_longer_has_the_snapshot",
        ),
    ),
    Mutant(
        "a snapshot is made while the one before is fetched",
        SNAPSHOTS,
        "Snapshots.may_make",
        "return self._previous is None or not self._is_fetched(self._previous, now)",
        "return True",
        tests=(
            "tests/replica/snapshots/test_snapshots.py::test_no_snapshot_is_made_while_the_previous_and_current_ones_are_both_being_downloaded",
        ),
    ),
    Mutant(
        "a source that gives is taken for silent",
        "storage/snapshot_transfer.py",
        "SnapshotDownload.on_progress",
        "self.heard_us = now",
        "pass",
        tests=(
            "tests/replica/snapshots/test_snapshots.py::test_slow_download_is_not_restarted_by_offers_of_newer_snapshots",
        ),
    ),
    Mutant(
        "a snapshot in the making is not given up for one that is fetched",
        "replica/snapshots/install.py",
        "Installer._fetch",
        "self._store.abandon_making()",
        "pass",
        tests=(
            "tests/replica/snapshots/test_snapshots.py::test_unfinished_snapshot_superseded_by_a_download_leaves_no_pieces_on_disk",
        ),
    ),
    Mutant(
        "a verified snapshot of any size is right",
        "storage/snapshot_format.py",
        "verify",
        "(size, hasher.digest()) != (snapshot.size, snapshot.digest)",
        "size != snapshot.size",
        tests=(
            "tests/replica/snapshots/test_snapshots.py::test_verify_detects_corrupted_missing_repeated_or_swapped_pieces",
        ),
    ),
    Mutant(
        "a piece is requested again while it arrives",
        "storage/snapshot_transfer.py",
        "SnapshotDownload.on_progress",
        "self._retry_at = now + self._timeout_us",
        "pass",
        tests=("tests/replica/test_slow_links.py::test_snapshot_is_sent_only_once_over_a_slow_link",),
    ),
    Mutant(
        "a download does not back off",
        "storage/snapshot_transfer.py",
        "SnapshotDownload.wanted",
        "2 * self._timeout_us",
        "self._timeout_us",
        tests=("tests/replica/test_slow_links.py::test_a_download_backs_off_while_nothing_arrives",),
    ),
    Mutant(
        "writes outrun the snapshot on a short disk",
        "replica/driver.py",
        "Driver.turn",
        "self.backpressure.turn(now)",
        "-1",
        tests=("tests/proof/test_full_disks.py::test_a_state_that_fits_keeps_accepting_writes_during_a_burst[3]",),
    ),
    Mutant(
        "a snapshot that hangs stops the writes on a short disk",
        "replica/snapshots/backpressure.py",
        "Backpressure.turn",
        "self._trickle_after = raft.stable",
        "pass",
        tests=(
            "tests/replica/snapshots/test_backpressure.py::test_writes_continue_without_an_election_while_all_snapshots_hang[python]",
        ),
    ),
    Mutant(
        "entries that wait for disk space count as written",
        "core/raft.py",
        "Raft.ready",
        "self._writing_last = self._submitted = last",
        "self._writing_last, self._submitted = self.log.last_index, last",
        faults=("short_disk", "node_burst", "crash", "restart_all"),
    ),
)
