"""The short turn of a node: a part of `_core.pyx`.

`ShortTurn` does the usual work of `NodeLoop`, `GroupCommit`, `Driver` and `Execution` in place of their methods.  The
Python core leaves all of it to them, so the simulator compares the two.
"""

from time import sleep as nap

from raftplug.threads import here, release_waiting

cdef long long SLOW_US, JOB_ENTRIES, PUT_OFF_ENTRIES, PUT_OFF_US, FAST_US
cdef double NEXT_CALL_S
cdef object new_tuple = tuple.__new__  # Quicker than to call a subclass.
from raftplug.constants import FAST_US, JOB_ENTRIES, NEXT_CALL_S, PUT_OFF_ENTRIES, PUT_OFF_US, SLOW_US


@cython.final
cdef class ShortTurn:
    """The turns of a node in which something comes to one group only, and nothing else is due.

    Each does what a whole turn would do, in the same order.  The loop goes on with a whole one as soon as there is
    anything else.  Only the thread that has the loop uses it.

    Args:
        loop: the `NodeLoop`.
        driver: of the group.
        number: of the group, as frames have it.
        admission: knows the senders of usual frames.
        ready: the drivers that the loop visits next.
        to_self: the items that they have sent to this node itself.
        clock: monotonic time, µs.
        cluster, storage, outbox, agenda, commit, measurements: the loop's.
        introduced: the nodes that know the incarnations of this directory.
        states: IDLE, COLLECTING and COMMITTING of `group_commit`.
        write: the type of a write, and the fields after its block if it only adds entries.
        executor: runs the jobs of state machines.
    """

    cdef object loop, clock, cluster, storage, agenda, commit, idle, collecting, committing
    cdef Durations turns, durations
    cdef CommitLatency latency
    cdef Notices notices
    cdef Requester requester
    cdef object write_type
    cdef tuple no_others
    cdef Outbox outbox
    cdef object executor, driver, name, proposals, execution, applier, pace, job, states, quiescence
    cdef object compaction, waits, is_watched
    cdef bint observes_states
    cdef int wanted  # Whether the states of transitions are wanted; -1: that is not known in this turn.
    cdef bint was_slow  # The last job took long, or waited.
    cdef long long most_pending, most_uncommitted, most_unapplied, idle_us
    cdef dict ready, pending
    cdef list to_self
    cdef set introduced
    cdef object decode, kept, failed  # Make a transition from a payload, and a result from a value and an exception.
    cdef bint is_plain  # Whether the state machine needs these only.
    cdef bint has_time  # Whether it has a time of its own …
    cdef long long time_due  # … and something is due by it; 0: that is not known.
    cdef Raft raft
    cdef Admission admission
    cdef Calls calls
    cdef u64 number
    cdef long long now
    cdef long long until  # No whole turn is needed before, as far as times are concerned; 0: that is not known.
    cdef long long timers  # When something of the node is due …
    cdef long long others  # … and of the driver, besides what changes in short turns.
    cdef bint heard  # Something has arrived for the driver in this turn.
    cdef bint answered  # This turn has answered all callers in this process.
    cdef Py_ssize_t released  # How many it has answered.
    cdef bint storing  # This turn waits for the disk.
    cdef long long first  # The index of the first of `entries`, which the state machine executes …
    cdef long long apply_until  # … until then, if it has not the time for all.
    cdef list transitions  # Of them, as `transitions` returns them, if that is all that they are.
    cdef list entries, outcomes

    def __cinit__(
        self, *, loop, driver, number, Admission admission not None, dict ready not None, list to_self not None, clock,
        cluster, storage, Outbox outbox not None, agenda, commit, measurements, set introduced not None, states, write,
        executor,
    ):
        self.loop, self.driver, self.name, self.number = loop, driver, driver.group, number
        self.to_self = to_self
        self.admission, self.ready, self.clock, self.cluster, self.storage = admission, ready, clock, cluster, storage
        self.outbox, self.agenda, self.commit, self.introduced = outbox, agenda, commit, introduced
        self.turns, self.latency = measurements.turns, measurements.commits[driver.group]
        self.idle, self.collecting, self.committing = states
        self.write_type, self.no_others = write
        self.executor, self.durations = executor, commit.durations
        self.raft, self.calls, self.pending = driver.raft, loop.calls, driver.proposals.pending
        self.notices, self.proposals, self.execution = driver.notices, driver.proposals, driver.execution
        self.applier, self.pace, self.job, self.states = driver.applier, driver.applier.pace, driver.job, driver.states
        self.quiescence, self.compaction = driver.quiescence, driver.compaction
        self.is_plain, self.decode, self.kept, self.failed = driver.applier.usual_parts()
        self.has_time = driver.ticks is not None
        self.requester = driver.requester
        self.waits, self.is_watched = driver.waits, driver.states.is_watched
        self.observes_states = driver.abilities.observes_states
        settings = driver.settings
        self.most_pending, self.most_uncommitted = settings.max_pending, settings.max_uncommitted_bytes
        self.most_unapplied, self.idle_us = settings.max_unapplied_bytes, 1000 * settings.quiesce_after_ms

    def __reduce__(self):
        raise refusals.copied(self)

    def turn(self):
        """Take the frames that have arrived, and a turn; return False if the loop must go on with it."""
        cdef long long now
        cluster = self.loop.cluster
        self.storing = False
        self.wanted = -1
        frames = list(cluster.receive_messages())
        self.loop.arrived = len(self.calls)
        self.loop.now = self.now = now = self.clock()
        for data in frames:
            sender = self.admission.admit(data, now)
            if not self.admission.was_routine:
                self.leave()
            if sender is not None and not self.take(sender, self.admission.items):
                self.leave()
                self.loop.deliver(sender, self.admission.items)
        if self.loop.arrived and not self.append():
            self.leave()
            return False
        if not self.heard and len(self.ready) == 1 and self.name in self.ready:
            self.heard = True  # A request, for example, which leaves nothing to do but to append it.
            self.ready.clear()
        if (
            now < self.until and now < <long long>self.agenda.due_at
            and not (self.heard or self.ready or self.to_self or self.outbox.items)
        ):
            return True  # There is nothing to do.
        if self.heard and self.may_go_on() and self.visit():
            return True
        self.leave()
        return False

    def sleep(self):
        """Wait for what comes next; return False if the loop must."""
        cdef long long now
        if not self.until or self.ready or self.to_self:
            return False
        now = self.clock()
        self.turns.add(now - self.now)
        self.calls.sleeping = True  # Before the look at the queue: a call that is added after it ends the wait.
        try:
            if here.waiting:
                release_waiting()
            if self.answered:
                self.answered = False
                self.cluster.wait_for_wake(0 if len(self.calls) else NEXT_CALL_S)
            if not len(self.calls):
                self.cluster.wait(1e-6 * (self.until - now))
            if 0 < len(self.calls) < self.released:
                nap(20e-6)  # Callers that were answered together call together, if this thread lets them.
            self.released = 0
        finally:
            self.calls.sleeping = False
        return True

    cdef int leave(self) except -1:
        """Leave the rest of the turn to the loop."""
        self.until = 0
        if self.heard:
            self.heard = False
            self.loop.visit_soon(self.driver)
        return 0

    cdef bint may_go_on(self) except -1:
        """Whether this turn is a short one, as far as that is known."""
        if self.to_self or self.commit.state is not self.idle or self.job.since is not None:
            return False  # They may end in a later turn than they began.
        if not self.until:
            self.until, self.timers, self.others = self.loop.short_until(self.driver)
            self.time_due = 0
        return self.now < self.until

    # Input.

    cdef bint take(self, Process sender, list items) except -1:
        """Take a frame with an append for this group, or an answer to one; return False for all others."""
        cdef Raft raft = self.raft
        cdef Message message
        cdef int kind
        cdef u64 number
        cdef bytes body
        number, kind, body = items[0]
        if len(items) > 1 or not APPEND <= kind <= APPEND_RESPONSE or number != self.number:
            return False
        if len(body) < MESSAGE_BYTES or not self.admission.was_routine:
            return False
        if kind == APPEND_RESPONSE and (
            not body[1] or raft.configuration.directory_ids.get(sender.source) != sender.directory_id
        ):
            return False  # It rejects an append, or is of a data directory that the group does not know.
        if not self.may_go_on():
            return False
        self.heard = True
        raft.set_time(self.now)
        try:
            if self.driver.is_tapped:
                self.driver.receive(sender.source, sender.nonce, kind, body, sender.directory_id)
                return True
            message = Message.decode(body)
            if message.kind != kind:
                raise MalformedMessage("an item whose kind is not its message's")
            raft.step(message, sender.source, True, not self.is_behind())
        except MalformedMessage as error:
            self.loop.refuse(str(error))
        return True

    cdef bint is_behind(self) except -1:
        """Whether the state machine is behind by as much as it may be."""
        cdef Raft raft = self.raft
        cdef long long low = max(<long long>self.execution.applied, raft.log.base_index) + 1
        if low > raft.commit or raft.log._bytes_between(low, raft.commit + 1) <= self.most_unapplied:
            return False
        return self.execution.is_behind()

    cdef bint are_states_wanted(self) except -1:
        """As `TransitionStates.are_wanted`, but asked once a turn."""
        if self.wanted < 0:
            self.wanted = self.observes_states or self.is_watched()
        return self.wanted

    cdef bint puts_off(self) except -1:
        """As `Execution.puts_off`."""
        cdef Raft raft = self.raft
        cdef long long since = self.execution.put_off_at or self.now
        if min(raft.commit, raft.stable) - <long long>self.execution.applied >= PUT_OFF_ENTRIES:
            return False
        if self.now - since >= PUT_OFF_US or len(self.waits) or self.are_states_wanted():
            return False
        self.execution.put_off_at = since
        return True

    cdef bint append(self) except -1:
        """Append the proposals that wait; return False if there are other calls, or this replica does not lead."""
        cdef Raft raft = self.raft
        if raft.role != LEADER or raft.transferee is not None or not self.may_go_on():
            return False
        proposals = deque()
        call = self.calls.take(self.loop.arrived, proposals)
        if call is not None or proposals[0][0] is not self.driver:
            self.calls.put_back([*proposals, call] if call is not None else proposals)
            return False
        self.loop.arrived = 0
        self.heard = True
        raft.set_time(self.now)
        if not self.has_time and not self.are_states_wanted() and not self.is_behind():
            self.append_usual(proposals)
        if proposals:
            self.driver.propose_all(proposals)
        if not self.driver.quiet_until:
            self.until = 0
        self.time_due = 0
        return True

    cdef int append_usual(self, proposals) except -1:
        """As `Proposals.append_all`, but leave those that are too many."""
        cdef Raft raft = self.raft
        cdef long long low = raft.commit + 1
        cdef long long uncommitted = 0
        cdef long long soonest
        if low <= raft.log.last_index:
            uncommitted = raft.log._bytes_between(low, raft.log.last_index + 1)
        soonest = append_proposals(
            raft, proposals, self.pending, self.most_pending - len(self.pending), self.most_uncommitted - uncommitted,
            None,
        )
        if soonest < <long long>self.proposals.expires_at:
            self.proposals.expires_at = soonest
            if soonest <= self.now:
                self.driver.touch()  # As in `Driver.propose_all`.
        return 0

    # The rules.

    cdef bint visit(self) except -1:
        """Do what the rules ask for; return False if that is more than to send messages, and to write entries."""
        cdef Raft raft = self.raft
        cdef long long now = self.now
        cdef Ready asked
        cdef bint leads
        driver, commit = self.driver, self.commit
        raft.tick(now)
        leads = raft.role == LEADER
        if leads and raft.stable != raft.log.last_index:
            stuck = driver.stuck
            if <long long>stuck.stable != raft.stable:  # As `begin_write`.
                stuck.stable, stuck.stable_us = raft.stable, now
        self.requester.now = now
        if leads and self.has_time and now >= self.time_due:
            driver.pass_time()
            self.time_due = 0
        asked = raft.ready(True)
        if asked.truncated or asked.reads or asked.failed_reads or asked.snapshot is not None or raft.has_news():
            driver.go_on_with(asked)
            return False
        self.heard = False
        if asked.messages:
            self.post(asked.messages)
        if now >= self.notices.due_at:
            self.notices.send()
        if leads:
            if not raft.is_idle():
                self.quiescence.ask_from, self.quiescence.agreed = now + self.idle_us, None  # As `postpone`.
            elif now >= <long long>self.quiescence.ask_from:
                self.quiescence.turn(now)
            self.latency.look(now, raft.term, raft.log.last_index, raft.commit)
        self.flush()
        if asked.write:
            fields = (self.name, raft.term, raft.vote, asked.first, asked.block, *self.no_others)
            commit.writes.append((driver, new_tuple(self.write_type, fields)))
            if commit.executor_here is None:
                commit.collect(now)
            else:
                commit.state = self.collecting
        if leads or commit.state is not self.collecting:
            self.apply(False)  # Else the leader waits for this commit, and no caller for what is applied here.
        if commit.state is self.collecting:
            self.store()
        return True

    cdef int post(self, list messages) except -1:
        """Queue messages to the other members."""
        cdef Message message
        for message in messages:
            if message.kind == SNAPSHOT:
                self.driver.send_messages(messages, self.now)
                return 0
        for message in messages:
            if message.kind == APPEND:
                if message.hint:
                    self.notices.hold(message, self.now)
                    continue
                self.notices.overtake(message.peer)
            if self.driver.is_tapped:
                self.driver.send(message.peer, message.kind, message.encode())
            else:
                self.outbox.add(message.peer, self.number, message.kind, message.encode())
        return 0

    cdef int flush(self) except -1:
        """Send the queued items."""
        for target in self.outbox.items:
            if target not in self.introduced and not (type(target) is str and (<str>target).startswith("~")):
                self.loop.flush()
                return 0
        if self.outbox.items:
            self.outbox.flush()
        return 0

    cdef int flush_cluster(self) except -1:
        """Have the transport send its frames, before something that may take long."""
        self.cluster.flush()
        return 0

    # The disk.

    cdef int store(self) except -1:
        """Commit in this thread, then answer the leader.  The turn may end here: see `LoopThread`."""
        cdef Ready asked
        self.flush_cluster()
        self.commit.state = self.committing
        self.storing = True
        self.commit.executor_here(self._write, self._written)
        if not self.ready:
            return 0
        if not self.until or self.raft.role != FOLLOWER:
            self.until = 0
            self.loop.go_on()
            return 0
        asked = self.raft.ready(False)
        if asked.messages:
            self.post(asked.messages)
        self.flush()
        return self.apply(True)

    def _write(self):
        cdef long long began = self.clock()
        self.storage.commit([self.commit.writes[0][1]])
        began = <long long>self.clock() - began
        if began > FAST_US:
            self.commit.measure(began)
        else:
            self.durations.add(began)

    def _written(self, error):
        cdef Raft raft = self.raft
        cdef long long before = raft.commit
        if error is not None or not self.storing or self.commit.postponed or self.calls.closed:
            self.until = 0  # Another thread has the loop now, or the disk is full.
            self.loop.committed(error, self.storing)
            return
        self.storing = False
        self.commit.state, self.commit.writes = self.idle, []
        raft.persisted()
        if raft.role != LEADER or raft.commit > before or raft.configuration.witnesses:
            self.ready[self.name] = self.driver

    # The state machine.

    cdef int apply(self, bint has_answered) except -1:
        """Have the state machine execute what is committed, and answer the callers.  The turn may end here, too."""
        cdef Raft raft = self.raft
        cdef long long applied = self.execution.applied
        cdef long long last = min(raft.commit, raft.stable)
        cdef long long due
        cdef bint has_callers = False
        if raft.removed or ((last > applied or raft.role == LEADER) and self.are_states_wanted()):
            return self.apply_whole()
        self.flush_cluster()
        for pended in self.pending.values():
            has_callers = type(pended[2]) is Future
            break
        if raft.role == LEADER:
            self.states.committed = raft.commit
        if last > applied and not (has_answered and self.puts_off()):
            self.execution.put_off_at = 0
            settings = self.driver.settings
            self.first = applied + 1
            last = min(raft.log._fit(self.first, settings.max_append_bytes), last + 1, self.first + JOB_ENTRIES)
            self.transitions = None
            if self.is_plain and last - self.first <= 16 * <long long>self.applier.size:
                self.transitions = transitions(raft.log, self.first, last)
            if self.transitions is None:
                self.entries = raft.log.entries(self.first, last)
            else:
                self.entries = [(TRANSITION, raft.log._term_at(self.first), b"")] * (last - self.first)
            self.apply_until = <long long>self.clock() + <long long>settings.apply_budget_us
            self.job.since = self.now
            self.executor(self._execute, self._executed)
            if (
                self.job.since is not None or self.pace.on_thread or not self.driver.quiet_until
                or <long long>self.execution.applied < min(raft.commit, raft.stable)  # There was no time for more.
                or <long long>self.applier.applied >= <long long>self.compaction.due_from
                or (self.has_time and self.execution.has_work())  # It has touched what parked queries wait for.
            ):
                return self.apply_whole()
        self.answered = has_callers and not self.pending
        due = min(raft.deadline(), <long long>self.proposals.expires_at, self.notices.due_at, self.others)
        if self.has_time and raft.role == LEADER:
            if last > applied or not self.time_due:
                self.time_due = self.driver.time_due()
            due = min(due, self.time_due)
        self.driver.quiet_until = due
        self.until = min(self.timers, due)
        if due < <long long>self.agenda.at.get(self.name, HIGHEST):
            self.agenda.arm(self.name, due)
        self.ready.pop(self.name, None)
        return self.flush()

    cdef int apply_whole(self) except -1:
        self.until = 0
        self.loop.apply({self.name: self.driver})
        return 0

    def _execute(self):
        """Let the state machine execute `entries`, in the thread that the executor chooses."""
        cdef long long began, now
        self.was_slow = True  # Unless it ends quickly.
        self.pace.begin()
        began = self.clock()
        wanted = bool(self.pending)
        if self.transitions is None:
            self.outcomes = self.applier.apply(
                self.first, self.entries, self.apply_until, tell=False, wanted=wanted
            )
            now = self.clock()
        else:
            now = self.execute_transitions(began, self.kept if wanted else None)
        self.was_slow = now - began > SLOW_US or self.pace.row or self.pace.on_thread
        if self.was_slow:
            self.pace.end()

    cdef long long execute_transitions(self, long long now, kept) except -1:
        """As `Applier.apply`, but from decoded transitions; return the time."""
        cdef Py_ssize_t done = 0
        cdef Py_ssize_t count = len(self.entries)
        cdef Py_ssize_t at, end
        cdef long long began = now
        cdef list outcomes = []
        machine, failed, applier = self.applier.machine.apply_transition, self.failed, self.applier
        self.outcomes = outcomes
        while done < count and (not done or now < self.apply_until):
            end = min(done + <Py_ssize_t>applier.size, count)
            for at in range(done, end):
                try:
                    value = machine(self.transitions[2 * at])
                except Exception as raised:
                    outcomes.append((FAILED, failed(raised)))
                else:
                    outcomes.append(result_of(value, kept))
            applier.applied = self.first + end - 1
            now = self.clock()
            if now - began > SLOW_US:
                self.pace.did(end - done)
            if now - began > <long long>applier.budget_us or applier.size < applier.most_at_once:
                applier.adapt(now - began)
            began, done = now, end
        return now

    def _executed(self, error):
        """Answer the callers, in the thread that has the loop."""
        self.job.since = None
        if self.job.closed:
            return
        self.ready[self.name] = self.driver
        if error is not None:
            self.job.fail(error)
        self.released = len(self.pending)
        if self.pending or self.transitions is None:
            answer(self.first, self.entries, self.outcomes, self.pending, True, self.execution.answer_one)
        self.released -= len(self.pending)
        self.entries = self.transitions = self.outcomes = None
        if self.has_time or self.applier.digests:
            self.execution.end_answer()
        else:
            self.execution.applied = self.applier.applied
        if self.was_slow:
            self.job.judge()
