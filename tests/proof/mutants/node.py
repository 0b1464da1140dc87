"""A process: its turn, its peers, what it sends and tells."""

from mutants.mutant import Mutant

LOOP = "node/loop.py"
PEERS = "node/peers/peers.py"
COMMIT = "node/group_commit.py"
SENDERS = "node/trust/incarnations.py"
THREADS = "runtime/threads.py"
LOOP_THREAD = "node/loop_thread.py"
REST = "node/peers/rest.py"
RESTS = "tests/node/peers/test_rest.py::"
AGENDA = "node/deadlines.py"

MUTANTS = (
    Mutant(
        "quiet group not woken when a node restarts",
        PEERS,
        "Peers.record_contact",
        "if is_new or id in self.lost:",
        "if id in self.lost:",
        tests=(
            "tests/node/test_groups.py::test_restart_of_a_node_immediately_wakes_the_quiesced_groups_that_it_led[python]",
        ),
    ),
    Mutant(
        "quiet group not woken when a node is lost",
        PEERS,
        "Peers.check",
        "self._wake(id)",
        "pass",
    ),
    Mutant(
        "quiet group not woken when a node is back",
        PEERS,
        "Peers.record_contact",
        "self._wake(id)",
        "if is_new:\n                self._wake(id)",
        tests=("tests/node/test_groups.py::test_quiesced_group_wakes_for_a_paused_node_that_missed_a_write[python]",),
    ),
    Mutant(
        "a full disk acknowledges",
        "node/turn.py",
        "Turn.committed",
        "if error is not None:",
        "if error is not None and type(error).__name__ != 'DiskFull':",
    ),
    Mutant(
        "a failed write acknowledges",
        "node/turn.py",
        "Turn.committed",
        "if error is not None:",
        "if type(error).__name__ == 'DiskFull':",
    ),
    Mutant(
        "the highest boot is not kept on disk",
        COMMIT,
        "GroupCommit._write",
        "self._storage.commit(writes, heard)",
        "self._storage.commit(writes)",
        faults=("older_file", "crash"),
    ),
    Mutant(
        "a frame's signature is not verified",
        "wire/signing.py",
        "open_frame",
        "compare_digest(data[-MAC_BYTES:], mac_of(key, data[:-MAC_BYTES], FRAME_PURPOSE))",
        "True",
    ),
    Mutant(
        "only the first of two keys is accepted",
        "wire/signing.py",
        "open_frame",
        "for key in tuple(keys):",
        "for key in keys[:1]:",
        tests=("tests/wire/test_encryption.py::test_two_keys_with_one_id_are_both_accepted",),
    ),
    Mutant(
        "an encrypting key accepts a signed frame",
        "wire/signing.py",
        "open_frame",
        "elif compare_digest",
        "if compare_digest",
        tests=(
            "tests/wire/test_encryption.py::test_encrypted_and_signed_frames_are_rejected_without_the_matching_key",
        ),
    ),
    Mutant(
        "a forged frame enters the cache of subkeys",
        "wire/encryption.py",
        "FrameCipher.decrypt",
        "cached or self._derive(scope)",
        "self._subkeys.setdefault(scope, self._derive(scope))",
        tests=("tests/wire/test_encryption.py::test_subkey_cache_is_bounded_and_only_authentic_frames_add_to_it",),
    ),
    Mutant(
        "the IV follows from the header",
        "wire/encryption.py",
        "FrameCipher.encrypt",
        "os.urandom(IV_BYTES)",
        "header[-IV_BYTES:]",
        tests=("tests/wire/test_encryption.py::test_senders_with_identical_state_never_reuse_an_iv",),
    ),
    Mutant(
        "an older boot is accepted",
        SENDERS,
        "Incarnations._judge_incarnation",
        "if frame.boot > boot:\n            listed = _listed_nonce(frame, boot)",
        "if frame.boot != boot:\n            listed = _listed_nonce(frame, boot) if frame.boot > boot else nonce",
    ),
    Mutant(
        "a copy is accepted",
        SENDERS,
        "Incarnations._judge_incarnation",
        "if frame.boot > boot:\n            listed = _listed_nonce(frame, boot)",
        "if frame.boot >= boot:\n            listed = _listed_nonce(frame, boot) if frame.boot > boot else nonce",
        tests=(
            "tests/node/trust/test_identity.py::test_copied_directory_with_the_same_boot_count_as_the_original_is_refused[python]",
        ),
    ),
    Mutant(
        "an older file is accepted once it was started often",
        SENDERS,
        "Incarnations._judge_incarnation",
        "listed = _listed_nonce(frame, boot)",
        "listed = nonce",
        tests=(
            "tests/node/trust/test_identity.py::test_outdated_directory_is_refused_even_with_a_higher_boot_count[python]",
        ),
    ),
    Mutant(
        "whose directory is older is not told",
        SENDERS,
        "Incarnations._judge_incarnation",
        "return Verdict(False, reason, DISPLACED, sender)",
        "return Verdict(False, reason)",
        tests=(
            "tests/node/trust/test_identity.py::test_node_started_on_an_outdated_directory_stops_with_advice_to_run_members_replace",
        ),
    ),
    Mutant(
        "a leader whose disk is full goes on to lead",
        LOOP,
        "NodeLoop.commit_failed",
        "hand_over(driver, self.now)",
        "pass",
        tests=("tests/node/test_turns.py::test_leader_with_a_full_disk_is_replaced_and_catches_up_once_it_has_space",),
    ),
    Mutant(
        "a node whose disk is full campaigns",
        LOOP,
        "NodeLoop._may_campaign",
        "self._commit.state == WAITING_FOR_SPACE",
        "False",
        tests=("tests/node/test_turns.py::test_a_node_whose_disk_is_full_does_not_campaign",),
    ),
    Mutant(
        "a node that may not campaign gives no answers",
        LOOP,
        "NodeLoop._may_visit",
        "return deadline <= now",
        "return False",
        tests=("tests/node/test_turns.py::test_node_with_a_full_disk_still_times_out_its_pending_proposals",),
    ),
    Mutant(
        "a full disk is not tried again",
        COMMIT,
        "GroupCommit.wait_for_space",
        "self._clock() + _SPACE_RETRY_US",
        "NEVER",
        tests=("tests/node/test_turns.py::test_leader_with_a_full_disk_is_replaced_and_catches_up_once_it_has_space",),
    ),
    Mutant(
        "who had to wait for a write is not visited after it",
        "node/turn.py",
        "Turn.committed",
        "for driver in postponed.values():",
        "for driver in ():",
        tests=(
            "tests/node/test_groups.py::test_group_that_waited_for_another_groups_disk_write_is_written_in_the_next_turn",
        ),
    ),
    Mutant(
        "a frame is never split",
        "wire/outbox.py",
        "Outbox.flush",
        "if size and size + len(body) > self._frame_bytes:",
        "if False:",
        tests=("tests/node/test_turns.py::test_appends_share_frames_up_to_the_frame_size_limit",),
    ),
    Mutant(
        "who lost the loop goes on with it",
        LOOP_THREAD,
        "LoopThread.execute",
        "raise Superseded\n        done",
        "return\n        done",
        tests=("tests/node/test_threads.py::test_loop_keeps_running_during_a_slow_job_and_then_receives_its_result",),
    ),
    Mutant(
        "a late result is taken in the wrong thread",
        LOOP_THREAD,
        "LoopThread.execute",
        "self._hand_back(done, error)",
        "done(error)",
        tests=("tests/node/test_threads.py::test_loop_keeps_running_during_a_slow_job_and_then_receives_its_result",),
    ),
    Mutant(
        "a turn that another thread takes over forgets the drivers that are not applied",
        "node/turn.py",
        "Turn._visit",
        "self.ready[driver.group] = driver",
        "pass",
        tests=(
            "tests/node/test_handover.py::test_transition_is_applied_once_in_every_interleaving_of_two_threads_handing_over_the_loop",
        ),
    ),
    Mutant(
        "a job that keeps a thread is not waited for",
        LOOP_THREAD,
        "LoopThread._watch",
        " + [turn]",
        "",
        tests=(
            "tests/node/test_threads.py::test_loop_exit_callback_runs_once_although_slow_jobs_moved_the_loop_to_other_threads",
        ),
    ),
    Mutant(
        "a loop that is kept is not replaced",
        LOOP_THREAD,
        "LoopThread._watch",
        "return True",
        "continue",
        tests=("tests/node/test_threads.py::test_loop_keeps_running_during_a_slow_job_and_then_receives_its_result",),
    ),
    Mutant(
        "an error of a worker's job is lost",
        THREADS,
        "Worker._run",
        "done(error)",
        "done(None)",
        tests=("tests/node/test_threads.py::test_worker_reports_a_failed_job_and_runs_the_next_one",),
    ),
    Mutant(
        "a deadline that moved later is forgotten",
        AGENDA,
        "TimerQueue.take",
        "self.arm(group, later)",
        "pass",
        tests=("tests/node/test_fake_clock.py::test_a_transition_proposed_on_any_node_is_applied_on_every_node",),
    ),
    Mutant(
        "a group that is due later keeps the earlier entry",
        AGENDA,
        "TimerQueue.arm",
        "self.at[group] = at",
        "self.at.setdefault(group, at)",
        tests=("tests/node/test_fake_clock.py::test_a_transition_proposed_on_any_node_is_applied_on_every_node",),
    ),
    Mutant(
        "a node that waits to join says nothing to those that watch it",
        "node/trust/admission.py",
        "Admission._take_node_items",
        "self._peers.unwatched[process.source] = None",
        "pass",
        tests=(
            "tests/node/test_fake_clock.py::test_quiesced_group_replicates_to_a_new_learner_that_starts_late[python]",
        ),
    ),
    Mutant(
        "a witness that wakes alone stays awake",
        "replica/leader/quiescence.py",
        "Quiescence.receive",
        "raft.unquiesce()",
        "pass",
        tests=("tests/node/peers/test_rest.py::test_witness_returns_to_idle_heartbeats_after_it_alone_was_woken",),
    ),
    Mutant(
        "a leader that hears nothing asks its followers to quiesce",
        "replica/leader/quiescence.py",
        "Quiescence._ask_followers",
        " and progress.contact >= recent",
        "",
        tests=("tests/node/test_fake_clock.py::test_followers_replace_a_leader_that_can_send_but_not_receive",),
    ),
    Mutant(
        "fragments are joined in the wrong order",
        "wire/lanes.py",
        "Lanes._assemble",
        "join(parts)",
        "join(parts[::-1])",
        faults=("slow_link",),
    ),
    Mutant(
        "cursor not reset",
        "transport/redis/stream_ids.py",
        "Cursor.compare",
        "if self.id is not None and number(last) < number(self.id):",
        "if False:",
        faults=("redis_rewind",),
    ),
    Mutant(
        "the loop is given to a thread that cannot be started",
        LOOP_THREAD,
        "LoopThread._watch",
        "                self._start_watching()\n                return True\n",
        "                threads.start(self._name, self._serve, _Role.RUNNING)\n                continue\n",
        tests=(
            "tests/runtime/test_thread_limit.py::test_loop_keeps_running_during_a_blocked_job_although_no_thread_can_be_started",
        ),
    ),
    Mutant(
        "a loop that nothing watches stays so",
        LOOP_THREAD,
        "LoopThread.begin_turn",
        "self._start_watching()",
        "pass",
        tests=(
            "tests/runtime/test_thread_limit.py::test_loop_gets_a_new_watchdog_thread_as_soon_as_one_can_be_started",
        ),
    ),
    Mutant(
        "a late request ends no rest",
        REST,
        "Rest.receive",
        "self.wake(now)",
        "pass",
        tests=(
            RESTS
            + "test_followers_of_an_idle_cluster_detect_a_partitioned_leader_within_a_bounded_time[python-client]",
        ),
    ),
    Mutant(
        "a node rests on while a peer is busy",
        REST,
        "Rest.receive",
        "self._fall_to(Phase.IDLE, now)",
        "pass",
        tests=(
            RESTS
            + "test_followers_of_an_idle_cluster_detect_a_partitioned_leader_within_a_bounded_time[python-reader]",
        ),
    ),
    Mutant(
        "a resting node overlooks a missing heartbeat",
        REST,
        "Rest._forget_overdue",
        " if last.received_at >= oldest",
        "",
        tests=(
            RESTS
            + "test_followers_of_an_idle_cluster_detect_a_partitioned_leader_within_a_bounded_time[python-nobody]",
        ),
    ),
    Mutant(
        "a node rests beside one that does not",
        REST,
        "Rest._phase_of",
        "else Phase.BUSY",
        "else Phase.RESTING",
        tests=(
            RESTS + "test_idle_heartbeats_do_not_slow_down_if_one_node_has_another_transport_type_or_timeout[python]",
        ),
    ),
    Mutant(
        "the SIGTERM warning searches from a truncated index",
        "node/start/sigterm.py",
        "_has_write_after",
        "indexes.start + bisect_right(indexes, searched, key=lambda index: _Position(log.term_at(index), index))",
        "max(searched.index, log.base_index) + 1",
        faults=("stale_tail",),
    ),
    Mutant(
        "the status measures the log from a compacted index",
        "replica/status.py",
        "_sizes",
        "log.bytes_between(log.base_index + 1,",
        "log.bytes_between(1,",
    ),
    Mutant(
        "the exit saves a state that was cleaned up",
        "node/shutdown.py",
        "Shutdown._save",
        "not is_guarded(driver.applier.machine)",
        "False",
        tests=("tests/runtime/test_exit.py::test_exit_does_not_save_a_state_that_the_program_has_reset",),
    ),
)
