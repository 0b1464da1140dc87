# cython: language_level=3, binding=False, embedsignature=True, embedsignature.format=clinic
# cython: nonecheck=True, auto_pickle=False, optimize.unpack_method_calls=False
"""The compiled core: Raft and the rest of the write path, as one extension module.

This file only includes other files.  **Vote counting and log replication are in core/raft.py**, which is one of them.

    Elections                                         core/raft.py
      a replica asks for votes                          Raft._campaign, Raft._become_candidate
      a voter grants or refuses its vote                Raft._on_pre_vote, Raft._on_vote
      the candidate counts the votes                    Raft._count_vote

    Log replication                                   core/raft.py
      the leader appends an entry, and sends it         Raft.propose, Raft._replicate
      a follower verifies it, and appends it            Raft._on_append
      the leader counts the responses, and commits      Raft._on_append_response, Raft._advance_commit

    What the Raft rules are built on
      whether a set of votes is a majority            core/configuration.py     Configuration.has_quorum
      the last index that a majority has on disk      core/progress.pxi         quorum_match
      the entries, in memory and as bytes             core/log.pxi              Log

    What drives the Raft rules
      a node's event loop                             node/turn.py              Turn.run
      the disk writes and messages of one replica     replica/driver.py         Driver.turn
      committed entries reach the state machine       replica/apply/applier.py  Applier.apply

**Two kinds of file.**  A .py file is written in Cython's pure-Python mode: it is compiled here, and the Python core
imports the same file.  A .pxi file is Cython only.  It either is an optional fast path, or has a Python counterpart
that produces the same bytes and raises the same exceptions; core/manifest.py says which.

All files share one namespace, so calls between them are C calls.  That is why they are included rather than built as
separate extensions.  docs/internals/turn.md has the rules for editing them.

**Memory safety.**  No call from Python may crash the process, whatever its arguments (tests/proof/odd_calls.py):

* Cython's bounds checks and None checks stay on, even in the .py files, where an unchecked access would corrupt memory.
* `__new__` may be called without `__init__`, so after `__cinit__` every method must already either return or raise.
  `__init__` may run again at any time.
* No Python code runs between a bounds check and the access that it guards, since that code could change the object.

`optimize.unpack_method_calls` is off because it adds C code to every method call, which slows the build.
"""

from __future__ import annotations

cimport cython

# ----------------------------------------------------------- written in Cython
# These come first: Cython rejects a C declaration, even a parameter's, if an earlier file has already used the name.

# C types, constants and helpers for all other files.
include "core/c_helpers.pxi"
include "core/c_constants.pxi"
include "core/crc32.pxi"

# Raft's data structures: entries, the log, follower progress, messages, and the output of one loop iteration.
include "core/entry.pxi"
include "core/log.pxi"
include "core/progress.pxi"
include "core/message.pxi"
include "core/ready.pxi"

# Transitions and results: their encoding, and their checksums.
include "core/plain.pxi"
include "replica/apply/checksums.pxi"

# Frame encoding, and the sockets to Redis.
include "wire/framing.pxi"
include "transport/redis/gil_queue.pxi"
include "transport/redis/channel.pxi"

# The records of the on-disk journal.
include "storage/journal/commit_record.pxi"
include "storage/journal/tail.pxi"

# -------------------------------------------------- shared with the Python core

# The Raft rules: quorums, elections and vote counting, log replication, reads, and membership changes.
include "core/configuration.py"
include "core/raft.py"

# Requests: their latency, futures, sessions, retries and queues.
include "core/durations.py"
include "core/meter.py"
include "core/future.py"
include "core/sessions.py"
include "core/requester.py"
include "core/pipeline.py"
include "core/notices.py"

# Frames between processes: signing, sending and admitting them.
include "wire/signing.py"
include "wire/outbox.py"
include "wire/remote_caller.py"
include "transport/redis/fast_path.py"
include "node/trust/admission.py"

# Applying committed entries to the state machine, and recording their outcomes.
include "storage/outcomes.py"
include "replica/apply/outcome_checksums.py"
include "replica/apply/trail.py"
include "replica/apply/pace.py"
include "replica/apply/run_length.py"
include "replica/apply/digester.py"
include "replica/apply/state_listener.py"
include "replica/apply/schema_applier.py"
include "replica/apply/tick_applier.py"
include "replica/apply/transition_applier.py"
include "replica/apply/applier.py"
include "replica/apply/transition_states.py"
include "replica/apply/job.py"

# A leader's duties besides replication: logging time and versions, giving up when stuck, and quiescing when idle.
include "replica/leader/leadership.py"
include "replica/leader/versions.py"
include "replica/leader/ticks.py"
include "replica/leader/stuck.py"
include "replica/leader/quiescence.py"

# One replica: its proposals and reads, and the driver that connects Raft to the disk, network and state machine.
include "replica/replica_status.py"
include "replica/requests/proposals.py"
include "replica/requests/reads.py"
include "replica/agreement/routine.py"
include "replica/execution.py"
include "replica/dispatch.py"
include "replica/driver.py"

# A node's event loop, which runs many replicas.
include "node/deadlines.py"
include "node/request_batcher.py"
include "node/group_commit.py"
include "node/turn.py"

# A client's event loop.
include "client/loop.py"
include "client/loan.py"
