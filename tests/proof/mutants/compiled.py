"""Mutants that run on the compiled core.  Each replaces one expression; no two may overlap."""

from functools import partial

from mutants.mutant import Mutant

_mutant = partial(Mutant, core="cython")
LOG = "core/log.pxi"
MESSAGE = "core/message.pxi"
PROGRESS = "core/progress.pxi"
JOURNAL, TAIL = "storage/journal/commit_record.pxi", "storage/journal/tail.pxi"
CALM = ("node_burst",)
RIVALS = ("isolate", "node_burst", "cut_off_new_leader")

MUTANTS = (
    _mutant(
        "skip the disk write",
        "node/group_commit.py",
        "GroupCommit._write",
        "self._storage.commit(writes, heard)",
        "self._storage.commit([] if self.executor_here and writes and writes[0].first > 9 else writes, heard)",
        CALM,
    ),
    _mutant(
        "acknowledge before the sync",
        "node/turn.py",
        "Turn._commit_here",
        "self._committed",
        "([a.written() for a, _ in self._commit.writes if a.acknowledges(self.now)] and self._acknowledge(), "
        "self._committed)[1]",
        CALM,
    ),
    _mutant(
        "lease checked against an old time",
        "node/turn.py",
        "Turn._visit",
        "(arrived)",
        "(len(self.calls))",
        ("paused_lease",),
    ),
    _mutant("compiled: one copy is a quorum", PROGRESS, "quorum_match", "(count - 1) // 2", "count - 1", CALM),
    _mutant(
        "compiled: sent entries count as durable", PROGRESS, "quorum_match", "progress.match", "progress.next - 1", CALM
    ),
    _mutant(
        "compiled: compaction takes the last checksum",
        LOG,
        "Log.compact",
        "self._checksum_at(base)",
        "self.last_checksum",
        CALM,
    ),
    _mutant("compiled: cached slice of another start", LOG, "Log._slice", "lo != self.cached_lo", "False", RIVALS),
    _mutant("compiled: every answer agrees", MESSAGE, "Message.agrees", "self.flag", "True", RIVALS),
    _mutant("compiled: commit index not encoded", MESSAGE, "Message.encode", "self.commit", "0", CALM),
    _mutant("compiled: record not chained", JOURNAL, "record_of", "stamp.previous", "0", CALM),
    _mutant(
        "compiled: block sums ignore the offset",
        JOURNAL,
        "record_of",
        "block_sums(body, start + RECORD_BYTES)",
        "block_sums(body, 0)",
        CALM,
    ),
    _mutant(
        "compiled: tail keeps the old digest", TAIL, "Tail.written", "self.next_state_hash", "self.state_hash", CALM
    ),
    _mutant("compiled: tail overwrites its record", TAIL, "Tail.written", "self.next_end", "self.next_start", CALM),
    _mutant("compiled: tail keeps the old chain", TAIL, "Tail.written", "self.next_chain", "self.chain", CALM),
    _mutant("compiled: tail indexes a short row", TAIL, "Tail.written", "self.state_at - head_size", "1", CALM),
    _mutant(
        "compiled: tail seals the state wrongly",
        TAIL,
        "Tail.encode",
        "self.seal_seed",
        "0",
        ("stop", "node_burst", "drop"),
    ),
    _mutant(
        "compiled: tail drops snapshots",
        TAIL,
        "Tail.encode",
        "fields[WRITE_OTHERS + i] != self.others[i]",
        "False",
        CALM,
    ),
)
