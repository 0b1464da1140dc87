"""A process: its turn, its peers, what it sends and tells."""

from mutants.mutant import Mutant

LOOP = "node/loop.py"
PEERS = "node/peers/peers.py"
COMMIT = "node/group_commit.py"
FRAMES = "wire/frames.py"
SENDERS = "node/trust/incarnations.py"
THREADS = "_util/threads.py"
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
        tests=("tests/node/test_groups.py::test_a_restart_of_the_leaders_node_wakes_what_it_led_at_once[python]",),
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
        tests=(
            "tests/node/test_groups.py::test_a_quiet_group_wakes_for_a_node_that_stood_still_and_missed_something[python]",
        ),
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
        FRAMES,
        "decode_frame",
        "if keys and not core.has_mac(data, keys):",
        "if False:",
    ),
    Mutant(
        "only the first of two keys is accepted",
        "wire/signing.py",
        "is_signed",
        "for key in keys:",
        "for key in keys[:1]:",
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
            "tests/node/trust/test_identity.py::test_a_copy_that_was_started_as_often_as_the_original_is_refused[python]",
        ),
    ),
    Mutant(
        "an older file is accepted once it was started often",
        SENDERS,
        "Incarnations._judge_incarnation",
        "listed = _listed_nonce(frame, boot)",
        "listed = nonce",
        tests=(
            "tests/node/trust/test_identity.py::test_an_older_file_is_refused_however_often_it_was_started[python]",
        ),
    ),
    Mutant(
        "whose directory is older is not told",
        SENDERS,
        "Incarnations._judge_incarnation",
        "return Verdict(False, reason, DISPLACED, sender)",
        "return Verdict(False, reason)",
        tests=(
            "tests/node/trust/test_identity.py::test_an_older_file_is_refused_and_its_node_stops_with_the_error_that_says_what_to_do",
        ),
    ),
    Mutant(
        "a leader whose disk is full goes on to lead",
        LOOP,
        "NodeLoop.commit_failed",
        "hand_over(driver, self.now)",
        "pass",
        tests=("tests/node/test_turns.py::test_a_leader_whose_disk_is_full_leaves_the_lead_to_who_has_space",),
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
        tests=("tests/node/test_turns.py::test_a_node_whose_disk_is_full_answers_what_has_waited_too_long",),
    ),
    Mutant(
        "a full disk is not tried again",
        COMMIT,
        "GroupCommit.wait_for_space",
        "self._clock() + _SPACE_RETRY_US",
        "NEVER",
        tests=("tests/node/test_turns.py::test_a_leader_whose_disk_is_full_leaves_the_lead_to_who_has_space",),
    ),
    Mutant(
        "who had to wait for a write is not visited after it",
        "node/turn.py",
        "Turn.committed",
        "for driver in postponed.values():",
        "for driver in ():",
        tests=(
            "tests/node/test_groups.py::test_a_group_that_waited_for_another_ones_write_is_written_in_the_next_turn",
        ),
    ),
    Mutant(
        "a frame is never split",
        "wire/outbox.py",
        "Outbox.flush",
        "if size and size + len(body) > self._frame_bytes:",
        "if False:",
        tests=("tests/node/test_turns.py::test_no_frame_is_longer_than_it_may_be_however_much_there_is_to_say",),
    ),
    Mutant(
        "who lost the loop goes on with it",
        LOOP_THREAD,
        "LoopThread.execute",
        "raise Superseded\n        done",
        "return\n        done",
        tests=(
            "tests/node/test_threads.py::test_the_loop_goes_on_while_a_job_takes_long_and_its_result_comes_back_in_the_loop",
        ),
    ),
    Mutant(
        "a late result is taken in the wrong thread",
        LOOP_THREAD,
        "LoopThread.execute",
        "self._hand_back(done, error)",
        "done(error)",
        tests=(
            "tests/node/test_threads.py::test_the_loop_goes_on_while_a_job_takes_long_and_its_result_comes_back_in_the_loop",
        ),
    ),
    Mutant(
        "a turn that another thread takes over forgets the drivers that are not applied",
        "node/turn.py",
        "Turn._visit",
        "self.ready[driver.group] = driver",
        "pass",
        tests=(
            "tests/node/test_handover.py::test_in_every_order_of_two_threads_each_job_is_done_and_each_message_sent_once",
        ),
    ),
    Mutant(
        "a job that keeps a thread is not waited for",
        LOOP_THREAD,
        "LoopThread._watch",
        " + [turn]",
        "",
        tests=("tests/node/test_threads.py::test_the_loop_ends_once_whichever_thread_has_it",),
    ),
    Mutant(
        "a loop that is kept is not replaced",
        LOOP_THREAD,
        "LoopThread._watch",
        "return True",
        "continue",
        tests=(
            "tests/node/test_threads.py::test_the_loop_goes_on_while_a_job_takes_long_and_its_result_comes_back_in_the_loop",
        ),
    ),
    Mutant(
        "an error of a worker's job is lost",
        THREADS,
        "Worker._run",
        "done(error)",
        "done(None)",
        tests=("tests/node/test_threads.py::test_a_job_that_fails_tells_its_own_error_and_the_next_one_is_run",),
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
        tests=("tests/node/test_fake_clock.py::test_a_quiesced_group_finds_a_node_that_waits_to_join[python]",),
    ),
    Mutant(
        "a witness that wakes alone stays awake",
        "replica/leader/quiescence.py",
        "Quiescence.receive",
        "raft.unquiesce()",
        "pass",
        tests=("tests/node/peers/test_rest.py::test_a_member_that_never_campaigns_rests_again_after_it_woke_alone",),
    ),
    Mutant(
        "a leader that hears nothing asks its followers to quiesce",
        "replica/leader/quiescence.py",
        "Quiescence._ask_followers",
        " and progress.contact >= recent",
        "",
        tests=(
            "tests/node/test_fake_clock.py::test_followers_of_a_leader_that_hears_nothing_elect_another_one_in_time",
        ),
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
            "tests/node/test_thread_limit.py::test_a_loop_that_is_held_up_goes_on_although_no_thread_can_be_started",
        ),
    ),
    Mutant(
        "a loop that nothing watches stays so",
        LOOP_THREAD,
        "LoopThread.begin_turn",
        "self._start_watching()",
        "pass",
        tests=(
            "tests/node/test_thread_limit.py::test_a_loop_without_a_watch_gets_one_as_soon_as_a_thread_can_be_started",
        ),
    ),
    Mutant(
        "a late request ends no rest",
        REST,
        "Rest.receive",
        "self.wake(now)",
        "pass",
        tests=(RESTS + "test_a_silent_leader_is_missed_in_time_after_any_history[python-client]",),
    ),
    Mutant(
        "a node rests on while a peer is busy",
        REST,
        "Rest.receive",
        "self._fall_to(Phase.IDLE, now)",
        "pass",
        tests=(RESTS + "test_a_silent_leader_is_missed_in_time_after_any_history[python-reader]",),
    ),
    Mutant(
        "a resting node overlooks a missing heartbeat",
        REST,
        "Rest._forget_overdue",
        " if last.received_at >= oldest",
        "",
        tests=(RESTS + "test_a_silent_leader_is_missed_in_time_after_any_history[python-nobody]",),
    ),
    Mutant(
        "a node rests beside one that does not",
        REST,
        "Rest._phase_of",
        "else Phase.BUSY",
        "else Phase.RESTING",
        tests=(RESTS + "test_nobody_rests_beside_a_node_that_does_not[python]",),
    ),
)
