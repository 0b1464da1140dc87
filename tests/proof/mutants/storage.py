"""What is on disk, also after a repair or a restore."""

from mutants.mutant import Mutant

STORAGE = "storage/records.py"
ROW_FORMAT = "storage/row_format.py"
WRITE_PLAN = "storage/write_plan.py"
LOG_BLOCKS = "storage/log_blocks.py"
IDENTITY_ROW = "storage/identity_row.py"
RECOVERY = "offline/recovery.py"
NEW_FILE = "storage/new_file.py"
RESTORE = "offline/restore.py"
JOURNAL = "storage/journal/journal.py"
PAIRS = "storage/journal/pairs.py"
OPENING = "storage/journal/opening.py"
SEGMENT = "storage/journal/segment.py"
INDEX = "storage/journal/index.py"
FILES = "storage/journal/files.py"
_CRASH = "tests/storage/journal/test_journal.py::test_journal_after_a_crash_has_all_acknowledged_transactions_and_at_most_one_more[1]"
_DAMAGE = "tests/storage/journal/test_journal.py::test_corrupt_journal_opens_with_the_correct_state_or_is_rejected"
_FORGED = "tests/storage/journal/test_journal.py::test_journal_file_from_another_data_directory_raises_corrupt"
_SWAPPED = "tests/storage/journal/test_journal.py::test_two_swapped_disk_blocks_are_not_mistaken_for_a_torn_write"
_NO_ROOM = (
    "tests/storage/journal/test_journal.py::test_transaction_that_failed_with_disk_full_is_absent_after_a_restart"
)

MUTANTS = (
    Mutant(
        "checksum unchecked",
        ROW_FORMAT,
        "read_sealed",
        "if value[: _SEAL.size] != _seal(table, name, number, body):",
        "if False:",
    ),
    Mutant(
        "the highest boot is not read from the disk",
        IDENTITY_ROW,
        "identify",
        "_draw_nonce(entropy)), heard",
        "_draw_nonce(entropy)), ()",
    ),
    Mutant(
        "truncation not written",
        WRITE_PLAN,
        "WritePlan._change_log",
        "elif first <= self._last:",
        "elif False:",
    ),
    Mutant(
        "recovery keeps the lost voters",
        RECOVERY,
        "sole_voter",
        "[id],",
        "sorted({id, *before.voters}),",
    ),
    Mutant(
        "who is restored is of the old cluster",
        RESTORE,
        "restored_cluster",
        'return hashlib.blake2b(data, digest_size=16, person=b"raftplug restore").digest()',
        "from raftplug.base.ids import names_digest\n\n    return names_digest(group, voters)",
        tests=(
            "tests/client/test_backup.py::test_nodes_restored_from_the_same_file_share_a_snapshot_and_a_new_cluster_id",
        ),
    ),
    Mutant(
        "restored with the old members",
        RESTORE,
        "fill",
        "stream = snapshot_format.contents(configuration, ",
        "stream = snapshot_format.contents(reader.configuration, ",
        tests=(
            "tests/client/test_backup.py::test_nodes_restored_from_the_same_file_share_a_snapshot_and_a_new_cluster_id",
        ),
    ),
    Mutant(
        "load: the end of the chain is not compared with the state row",
        LOG_BLOCKS,
        "verify_log",
        "if index != state.last + 1 or before != state.checksum:",
        "if index != state.last + 1:",
        tests=(
            "tests/storage/test_storage.py::test_last_entry_reverted_to_an_overwritten_version_raises_corrupt[memory]",
        ),
    ),
    Mutant(
        "load: the last index is not compared with the state row",
        LOG_BLOCKS,
        "verify_log",
        "if index != state.last + 1 or before != state.checksum:",
        "if before != state.checksum and rows:",
        tests=("tests/storage/test_storage.py::test_load_raises_corrupt_if_the_whole_log_is_missing[memory]",),
    ),
    Mutant(
        "load: the first row need not begin where the chain does",
        LOG_BLOCKS,
        "verify_log",
        "before = 0 if index == 1 else None",
        "before = None",
        tests=(
            "tests/storage/test_storage.py::test_flipped_bit_in_any_table_raises_corrupt_with_its_location[memory-log]",
        ),
    ),
    Mutant(
        "load: terms above the current one are taken",
        LOG_BLOCKS,
        "verify_log",
        "if not lowest <= term <= state.term:",
        "if not lowest <= term:",
        tests=(
            "tests/storage/test_storage.py::test_load_raises_corrupt_if_the_last_entrys_term_exceeds_the_current_term[memory]",
        ),
    ),
    Mutant(
        "load: terms may fall along the log",
        LOG_BLOCKS,
        "verify_log",
        "            lowest = term\n",
        "",
        tests=("tests/storage/test_storage.py::test_load_raises_corrupt_if_entry_terms_decrease[memory]",),
    ),
    Mutant(
        "load: the entry at the snapshot's index is not compared with it",
        LOG_BLOCKS,
        "verify_log",
        "if index == state.base and (checksum, term) != (state.base_checksum, base_term):",
        "if False:",
        tests=(
            "tests/storage/test_storage.py::test_load_raises_corrupt_if_the_snapshots_last_entry_differs_from_the_log[memory]",
        ),
    ),
    Mutant(
        "load: a snapshot of a higher term is taken",
        LOG_BLOCKS,
        "verify_log",
        "if base_term > state.term:",
        "if False:",
        tests=(
            "tests/storage/test_storage.py::test_load_raises_corrupt_if_the_snapshots_term_exceeds_the_current_term[memory]",
        ),
    ),
    Mutant(
        "load: a snapshot that lacks its last piece is taken",
        STORAGE,
        "RecordStorage._verify_snapshot",
        "row_format.count_pieces(self._rows, group, snapshot.slot) != snapshot.count",
        "False",
        tests=(
            "tests/storage/test_storage.py::test_load_raises_corrupt_if_the_snapshots_last_piece_is_missing[memory]",
        ),
    ),
    Mutant(
        "load: the state that was cached is believed",
        STORAGE,
        "RecordStorage.load",
        "self._states.pop(group, None)  # Check the stored state, not the cached one.",
        "pass",
        tests=("tests/storage/test_storage.py::test_load_reads_the_stored_rows_rather_than_cached_state",),
    ),
    Mutant(
        "load: a snapshot's check is not compared with the state row",
        STORAGE,
        "RecordStorage._verify_snapshot",
        "(snapshot.index, snapshot.checksum) == (state.base, state.base_checksum)",
        "snapshot.index == state.base",
        tests=(
            "tests/storage/test_storage.py::test_load_raises_corrupt_if_the_snapshots_checksum_differs_from_the_state_row[memory]",
        ),
    ),
    Mutant(
        "a row of another place is taken",
        ROW_FORMAT,
        "_seal_seed",
        'f"{table}/{name}/{number}"',
        'f"{table}/{number}"',
        tests=(
            "tests/storage/test_storage.py::test_storage_opens_an_identity_row_in_the_format_of_an_early_release[memory]",
        ),
    ),
    Mutant(
        "a row of another number is taken",
        ROW_FORMAT,
        "_seal_seed",
        'f"{table}/{name}/{number}"',
        'f"{table}/{name}"',
        tests=(
            "tests/storage/test_storage.py::test_storage_opens_an_identity_row_in_the_format_of_an_early_release[memory]",
        ),
    ),
    Mutant(
        "groups: one with a lost row is gone",
        STORAGE,
        "RecordStorage.groups",
        '{*self._rows.names("configuration"), *self._rows.names("state")}',
        'self._rows.names("state")',
        tests=(
            "tests/storage/test_storage.py::test_missing_row_raises_corrupt_unless_the_snapshot_covers_it[memory-state]",
        ),
    ),
    Mutant(
        "commit: a second vote in a term is written",
        WRITE_PLAN,
        "WritePlan._check_term_and_vote",
        "if write.term == term and vote is not None and write.vote != vote:",
        "if False:",
        tests=(
            "tests/storage/test_storage.py::test_invalid_write_raises_invariant_violated_and_changes_nothing[memory-write1-a vote for 'n2']",
        ),
    ),
    Mutant(
        "commit: a failure is forgotten",
        STORAGE,
        "RecordStorage.fail",
        'self._failed = f"an earlier commit failed',
        '_ = f"an earlier commit failed',
        tests=("tests/storage/test_storage.py::test_after_a_failed_write_later_commits_fail_without_writing[memory]",),
    ),
    Mutant(
        "commit: after a full disk nothing is written any more",
        STORAGE,
        "RecordStorage.fail",
        "isinstance(error, DiskFull)",
        "False",
        tests=("tests/storage/test_storage.py::test_full_disk_rolls_back_the_commit_and_a_retry_succeeds",),
    ),
    Mutant(
        "commit: the cached state is taken before it is durable",
        STORAGE,
        "RecordStorage._commit_as_rows",
        "        self._apply(changes)\n",
        "        self._states.update(new_states)\n        self._apply(changes)\n",
        tests=("tests/storage/test_storage.py::test_different_write_can_be_committed_after_disk_full[memory]",),
    ),
    Mutant(
        "commit: what was heard is not remembered",
        STORAGE,
        "RecordStorage._commit_as_rows",
        "self.heard = heard",
        "pass",
        tests=(
            "tests/storage/test_storage.py::test_peer_incarnations_persist_until_a_successful_commit_replaces_them[memory]",
        ),
    ),
    Mutant(
        "compaction goes beyond what the snapshot covers",
        WRITE_PLAN,
        "WritePlan.make",
        "covered = min(write.compact, self._base)",
        "covered = write.compact",
        tests=(
            "tests/storage/test_storage.py::test_compaction_keeps_every_row_with_entries_beyond_the_snapshot[memory]",
        ),
    ),
    Mutant(
        "compaction drops the row that straddles the snapshot",
        WRITE_PLAN,
        "WritePlan._compact",
        'self._rows.floor("log", self._group, covered + 1)',
        'self._rows.floor("log", self._group, covered + 2)',
        tests=(
            "tests/storage/test_storage.py::test_compaction_keeps_every_row_with_entries_beyond_the_snapshot[memory]",
        ),
    ),
    Mutant(
        "compaction does not see the rows of its own write",
        WRITE_PLAN,
        "WritePlan._compact",
        "at = bisect_right(self._new_rows, covered + 1)",
        "at = 0",
        tests=("tests/storage/test_storage.py::test_compaction_also_drops_entries_appended_by_the_same_write[memory]",),
    ),
    Mutant(
        "truncation leaves the whole straddling row",
        WRITE_PLAN,
        "WritePlan._truncate",
        "if end < len(block):",
        "if False:",
        tests=(
            "tests/storage/test_storage.py::test_log_truncation_rewrites_the_row_that_contains_the_truncation_point[memory]",
        ),
    ),
    Mutant(
        "an installed snapshot leaves the name of the one that was fetched",
        WRITE_PLAN,
        "WritePlan._make_current",
        "if write.snapshot_resets_log:",
        "if False:",
        tests=(
            "tests/storage/test_storage.py::test_partially_fetched_snapshot_survives_a_reopen_and_can_be_completed[memory]",
        ),
    ),
    Mutant(
        "leftovers: only one slot of pieces is found",
        ROW_FORMAT,
        "find_leftovers",
        'last = rows.floor("piece", group, piece_row(slot, 0) - 1)',
        "last = None",
        tests=(
            "tests/storage/test_storage.py::test_superseded_snapshot_pieces_remain_until_they_are_discarded[memory]",
        ),
    ),
    Mutant(
        "a boot is not counted",
        IDENTITY_ROW,
        "_next_boot",
        "stored.boot + 1",
        "stored.boot",
        tests=(
            "tests/storage/test_storage.py::test_storage_opens_an_identity_row_in_the_format_of_an_early_release[memory]",
        ),
    ),
    Mutant(
        "earlier incarnations are not remembered",
        IDENTITY_ROW,
        "_next_boot",
        "past = (*stored.past, stored.nonce)[-_KEPT_NONCES:]",
        "past = (stored.nonce,)",
        tests=(
            "tests/storage/test_storage.py::test_identity_persists_and_each_open_gets_a_new_boot_number_and_nonce[memory]",
        ),
    ),
    Mutant(
        "a re-opening forgets the cluster's id",
        IDENTITY_ROW,
        "_next_boot",
        "past=past)",
        'past=past, cluster_id=bytes(16), replaced=b"")',
        tests=(
            "tests/node/start/test_founding.py::test_initial_member_without_the_cluster_id_forms_a_quorum_with_one_that_has_it[python]",
        ),
    ),
    Mutant(
        "backup: it is named before it is synced",
        NEW_FILE,
        "NewFile.complete",
        "        sync_all(self._file.fileno())\n",
        "",
        tests=(
            "tests/storage/test_directory.py::test_files_are_synced_before_a_rename_and_their_directory_after_a_rename_or_mkdir[backup]",
        ),
    ),
    Mutant(
        "backup: its directory is not synced",
        NEW_FILE,
        "NewFile.rename",
        "sync(os.path.dirname(os.path.abspath(self._path)))",
        "pass",
        tests=(
            "tests/storage/test_directory.py::test_files_are_synced_before_a_rename_and_their_directory_after_a_rename_or_mkdir[backup]",
        ),
    ),
    Mutant(
        "restore: a directory is named before it is synced",
        RESTORE,
        "_made",
        "            sync(os.path.dirname(directory))\n",
        "",
        tests=(
            "tests/storage/test_directory.py::test_files_are_synced_before_a_rename_and_their_directory_after_a_rename_or_mkdir[restore]",
        ),
    ),
    Mutant(
        "a transaction is not synced",
        JOURNAL,
        "Journal._write",
        "            files.sync(name)\n",
        "            pass\n",
        tests=(_CRASH,),
    ),
    Mutant(
        "the names of a new pair are not synced",
        PAIRS,
        "Pairs._create",
        "                self._files.sync_names()\n",
        "",
        tests=(_CRASH,),
    ),
    Mutant(
        "a transaction waits for the next pair",
        JOURNAL,
        "Journal._append",
        "if pairs.pending is not None and pairs.pending.done.done():",
        "if pairs.pending is not None:",
        tests=(
            "tests/storage/journal/test_journal.py::test_a_transaction_does_not_wait_while_the_next_files_are_created",
        ),
    ),
    Mutant(
        "a new pair is used before a record names it",
        JOURNAL,
        "Journal._switch_pair",
        "if self._last.stamp.newest < pairs.newest:",
        "if False:",
        tests=(_DAMAGE,),
    ),
    Mutant(
        "the oldest pair goes before what was moved is durable",
        JOURNAL,
        "Journal._apply",
        "        try:\n            self._append(",
        "        try:\n            pairs.oldest = oldest\n            self._append(",
        tests=(_CRASH,),
    ),
    Mutant(
        "what was read is taken for what is on the disk",
        JOURNAL,
        "Journal.begin",
        "            for (pair, side), data in self._held.items():",
        "            for (pair, side), data in ():",
        tests=(
            "tests/storage/test_storage.py::test_startup_rewrites_the_previous_runs_journal_files_in_case_they_were_not_synced",
        ),
    ),
    Mutant(
        "a copied file is named before it is synced",
        FILES,
        "Files.create",
        "            sync_all(descriptor)\n",
        "",
        tests=(
            "tests/storage/test_directory.py::test_files_are_synced_before_a_rename_and_their_directory_after_a_rename_or_mkdir",
        ),
    ),
    Mutant(
        "the journal is there before its files are",
        JOURNAL,
        "Journal.make",
        '        files.create(FILE_NAME + ".new", len(FORMAT), {0: FORMAT})\n        files.sync_names()\n',
        '        files.create(FILE_NAME + ".new", len(FORMAT), {0: FORMAT})\n',
        tests=(_CRASH,),
    ),
    Mutant(
        "damage is taken for a torn end",
        SEGMENT,
        "restored",
        "            _refuse_swapped_blocks(data, found, missing)\n",
        "",
        tests=(_SWAPPED,),
    ),
    Mutant(
        "a damaged log is taken for a short one",
        STORAGE,
        "RecordStorage.load",
        "needed_repair = _repair_of(state)",
        "pass",
        faults=("row_loss", "crash"),
    ),
    Mutant(
        "a second damage leaves the term of a repair as it was",
        STORAGE,
        "RecordStorage.load",
        "_repair_of(state)",
        "_repair_of(state)._replace(term=state.repair_term or state.term)",
        tests=(
            "tests/storage/test_storage.py::test_second_corruption_during_a_repair_increases_the_term_that_the_repair_must_reach",
        ),
    ),
    Mutant(
        "a repair waits for the commit index",
        "core/raft.py",
        "Raft._check_repair",
        "last: cython.longlong = self.stable",
        "last: cython.longlong = self.applicable()",
        tests=("tests/replica/test_repair.py::test_node_with_a_repaired_log_restarts_after_its_group_shrinks_to_two",),
    ),
    Mutant(
        "a record that lacks a block is dropped",
        OPENING,
        "Opened._find_records",
        "if whole is not None:",
        "if False:",
        tests=(_DAMAGE,),
    ),
    Mutant(
        "a vote may be older than the newest record",
        OPENING,
        "Opened._check_end",
        "if self.index.digest != self.last.stamp.digest:",
        "if False:",
        tests=(_DAMAGE,),
    ),
    Mutant(
        "the journal ends at the first bad record",
        SEGMENT,
        "records",
        "at = data.find(RECORD_MAGIC[:1], at + 1)",
        "return",
        tests=("tests/storage/journal/test_journal.py::test_corruption_in_an_obsolete_record_is_harmless",),
    ),
    Mutant(
        "a journal may end before its newest identifier",
        OPENING,
        "Opened._check_end",
        "if highest_identified > self.last.sequence + 1:",
        "if False:",
        tests=(
            "tests/storage/journal/test_journal.py::test_torn_last_record_does_not_hide_the_loss_of_the_previous_record",
        ),
    ),
    Mutant(
        "a record of another history is taken",
        OPENING,
        "Opened._take_record",
        "record.stamp.previous != self.last.checksum",
        "False",
        tests=(_FORGED,),
    ),
    Mutant(
        "the checksum of a record is not compared",
        SEGMENT,
        "decode_record",
        "if data[body - CHECKSUM.size : body] != CHECKSUM.pack(checksum):",
        "if False:",
        tests=(_CRASH,),
    ),
    Mutant(
        "deletions are ignored",
        INDEX,
        "Index.apply",
        "self.live += self.column(table, name).delete(number, high_of(data, start))",
        "pass",
        tests=(_CRASH,),
    ),
    Mutant(
        "a full disk leaves no room for a vote",
        JOURNAL,
        "Journal._apply",
        "            self._append(changes, LINK_BYTES)",
        "            raise",
        tests=("tests/storage/journal/test_journal.py::test_on_a_full_disk_terms_and_votes_are_still_written",),
    ),
    Mutant(
        "an attempt without room stays",
        JOURNAL,
        "Journal._write",
        "files.write(name, bytes(RECORD_BYTES), start)",
        "pass",
        tests=(_NO_ROOM,),
    ),
    Mutant(
        "the identifier of an attempt without room stays",
        JOURNAL,
        "Journal._write",
        "files.write(name, bytes(RECORD_BYTES), rounded(end))",
        "pass",
        tests=(_NO_ROOM,),
    ),
    Mutant(
        "the last usual commits are forgotten when another one follows",
        JOURNAL,
        "Journal.end_tail",
        "self._index_tail_rows()",
        "pass",
        tests=(
            "tests/storage/journal/test_journal.py::test_entries_from_fast_path_commits_are_loaded_after_a_general_commit",
        ),
        core="cython",
    ),
    Mutant(
        "a reader does not find what the last usual commits wrote",
        JOURNAL,
        "Journal._reading",
        "self._index_tail_rows()",
        "pass",
        tests=(
            "tests/storage/journal/test_journal.py::test_entries_are_readable_immediately_after_a_fast_path_commit",
        ),
        core="cython",
    ),
    Mutant(
        "a restored block is not compared with its checksum",
        SEGMENT,
        "restored",
        "if len(missing) > 1 or crc32(part) != found.sums[parts.index(missing[0])]:",
        "if len(missing) > 1:",
        tests=(_SWAPPED,),
    ),
)
