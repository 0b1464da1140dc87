"""What moves bytes."""

from mutants.mutant import Mutant

STREAM_IDS = "transport/redis/stream_ids.py"
REDIS_INBOX = "transport/redis/inbox.py"
REDIS_DIRECTORY = "transport/redis/directory.py"
MEMORY = "transport/memory.py"

MUTANTS = (
    Mutant(
        "cursor not reset",
        STREAM_IDS,
        "Cursor.compare",
        "if self.id is not None and number(last) < number(self.id):",
        "if False:",
        faults=("redis_rewind",),
    ),
    Mutant(
        "the inbox's expiry is not refreshed",
        REDIS_INBOX,
        "Inbox.keep",
        "elif self.state is State.READY and now >= self.refresh_at:",
        "elif False:",
        tests=("tests/transport/test_redis_streams.py::test_an_inbox_in_use_does_not_expire[valkey]",),
    ),
    Mutant(
        "the inbox's expiry is refreshed once only",
        REDIS_INBOX,
        "Inbox.keep",
        "self.refresh_at = now + _REFRESH_S",
        "self.refresh_at = now + 1e9",
        tests=("tests/transport/test_redis_streams.py::test_an_inbox_in_use_does_not_expire[valkey]",),
    ),
    Mutant(
        "a new inbox has no end",
        REDIS_INBOX,
        "Inbox.answered",
        "self._expire(link, now, TTL_S)",
        "pass",
        tests=(
            "tests/transport/test_redis_streams.py::test_an_inbox_that_is_gone_is_made_again_when_idle[valkey-RESP2]",
        ),
    ),
    Mutant(
        "the directory has no end",
        REDIS_DIRECTORY,
        "Directory.answered",
        "self._expire(link, now, TTL_S)",
        "pass",
        tests=("tests/transport/test_redis_streams.py::test_every_key_expires_by_itself[valkey]",),
    ),
    Mutant(
        "an inbox that is gone is not made again",
        REDIS_INBOX,
        "Inbox.gone",
        "        if not link.expects(Reply.CREATED):\n            self._create(link, now)",
        "        pass",
        tests=("tests/transport/test_redis_streams.py::test_messages_flow_again_after_flushall[valkey]",),
    ),
    Mutant(
        "a full inbox takes more",
        MEMORY,
        "MemoryCluster.send_message",
        " or len(target._inbox) >= hub.inbox_messages",
        "",
        tests=("tests/transport/test_cluster.py::test_a_receiver_that_never_looks_costs_a_bounded_number_of_messages",),
    ),
    Mutant(
        "an old process closes its successor's inbox",
        MEMORY,
        "MemoryCluster.close",
        "if self._hub.members.get(self._address) is self:",
        "if True:",
        tests=(
            "tests/transport/test_cluster.py::test_a_restarted_process_takes_its_inbox_over_and_the_old_one_cannot_close_it",
        ),
    ),
    Mutant(
        "a message changes after it was sent",
        MEMORY,
        "MemoryCluster.send_message",
        "bytes(message)",
        "message",
        tests=("tests/transport/test_cluster.py::test_a_message_is_the_bytes_of_the_moment_it_was_sent",),
    ),
)
