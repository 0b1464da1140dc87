"""The compiled encoder of a journal's most frequent transaction: a part of `_core.pyx`.

It only encodes.  `RecordStorage.commit` chooses it, and `Journal` writes and syncs its bytes.
"""

from hashlib import blake2b


cdef struct Lane:
    u64 end, size
    u32 seed


cdef inline u8 *pack_number(u8 *p, u64 number) noexcept nogil:
    """Write a number as msgpack does; return the end."""
    cdef int size, i
    if number < 128:
        p[0] = <u8>number
        return p + 1
    size = 1 if number < 1 << 8 else 2 if number < 1 << 16 else 4 if number < 1ULL << 32 else 8
    p[0] = 0xCC if size == 1 else 0xCD if size == 2 else 0xCE if size == 4 else 0xCF
    for i in range(size):
        p[1 + i] = <u8>(number >> 8 * (size - 1 - i))
    return p + 1 + size


@cython.final
cdef class Tail:
    """Encodes the usual transactions of a journal: entries that follow a group's log, and the group's state.

    The bytes are those of `RecordStorage` and `Journal`, whose place it takes: see `Journal.begin_tail`.

    Args:
        group: its name.
        tables: the numbers of the tables "log" and "state".
        state: term, vote, last index and its checksum.
        row: the bytes of the state's row before the last two of them, those after them, and the initial value of its
            checksum.
        others: the other fields of a usual `Write`.
        lanes: end, size and seed of each file.
        stamp: of the last record.
        checksum: of the last record.
        digest: of the small rows after it, without this state's row.
        mark: of the state's row.
        may_split: whether the next pair is to be created once a file is half full.
        reserve: bytes that stay free in a file.
    """

    cdef readonly str group
    cdef bytes name, before, after
    cdef object vote
    cdef tuple others
    cdef readonly long long term, last
    cdef readonly u32 chain, checksum
    cdef u32 seal
    cdef u8 log, table
    cdef Lane[2] lanes
    cdef Stamp stamp, next
    cdef u64 others_digest, mark, next_mark
    cdef u64 reserve, start, next_start, next_end
    cdef bint may_split
    cdef long long first, next_last
    cdef u32 next_chain, next_checksum
    cdef bytes body
    cdef size_t state_at
    cdef readonly list rows
    cdef readonly tuple state

    def __cinit__(
        self, str group not None, tables, state, row, tuple others not None, lanes, stamp, checksum, digest, mark,
        bint may_split, reserve,
    ):
        cdef int i
        self.group, self.name, self.others = group, group.encode(), others
        self.log, self.table = tables
        self.term, self.vote, self.last, self.chain = state
        self.before, self.after, self.seal = row
        for i in range(2):
            self.lanes[i].end, self.lanes[i].size, self.lanes[i].seed = lanes[i]
        (
            self.stamp.sequence, self.stamp.previous, self.stamp.oldest, self.stamp.newest, self.stamp.begins,
            self.stamp.digest,
        ) = stamp
        self.checksum, self.others_digest, self.mark = checksum, digest, mark
        self.may_split, self.reserve = may_split, reserve
        self.rows = []

    def __reduce__(self):
        raise refusals.copied(self)

    def encode(self, write):
        """The lane, the start and the end of the record for a `Write`, and its bytes; None if it is not a usual one."""
        cdef tuple fields
        cdef bytes block, value
        cdef u8 *at
        cdef Py_ssize_t size
        cdef u64 start, needed, length
        cdef Py_ssize_t i
        cdef int lane
        if not isinstance(write, tuple) or len(write) != 5 + len(self.others):
            return None
        fields = <tuple>write  # A subclass.
        if fields[3] != self.last + 1 or fields[1] != self.term or fields[0] != self.group:
            return None
        for i in range(len(self.others)):
            if fields[5 + i] is not self.others[i] and fields[5 + i] != self.others[i]:
                return None
        block = fields[4]
        size = PyBytes_GET_SIZE(block)
        if not size or size > 1 << 20 or fields[2] != self.vote:
            return None
        try:
            self.next_last, self.next_chain, _ = end_of_block(block, fields[3], self.chain, 0, self.term)
        except MalformedMessage:
            return None
        # The state's row.
        value = PyBytes_FromStringAndSize(
            NULL, 22 + PyBytes_GET_SIZE(self.before) + PyBytes_GET_SIZE(self.after)  # At most: see below.
        )
        at = <u8 *>PyBytes_AS_STRING(value) + 4
        memcpy(at, PyBytes_AS_STRING(self.before), PyBytes_GET_SIZE(self.before))
        at = pack_number(pack_number(at + PyBytes_GET_SIZE(self.before), <u64>self.next_last), self.next_chain)
        memcpy(at, PyBytes_AS_STRING(self.after), PyBytes_GET_SIZE(self.after))
        length = <u64>(at + PyBytes_GET_SIZE(self.after) - <u8 *>PyBytes_AS_STRING(value))
        at = <u8 *>PyBytes_AS_STRING(value)
        store32(at, crc(at + 4, length - 4, self.seal))
        # The body, and its record.
        self.state_at = CHANGE_BYTES + PyBytes_GET_SIZE(self.name) + size
        self.body = PyBytes_FromStringAndSize(
            NULL, self.state_at + CHANGE_BYTES + PyBytes_GET_SIZE(self.name) + <Py_ssize_t>length
        )
        at = <u8 *>PyBytes_AS_STRING(self.body)
        at = write_change(
            at, 1, self.log, self.name, <u64>fields[3], <const u8 *>PyBytes_AS_STRING(block), size
        )
        write_change(at, 1, self.table, self.name, 0, <const u8 *>PyBytes_AS_STRING(value), length)
        lane = <int>((self.stamp.sequence + 1) & 1)
        start = self.lanes[lane].end
        length = <u64>PyBytes_GET_SIZE(self.body)
        needed = (start + RECORD_BYTES + length + BLOCK_BYTES - 1) // BLOCK_BYTES * BLOCK_BYTES
        needed += IDENTIFIER_BYTES + RECORD_BYTES + 4 * (length // BLOCK_BYTES + 3) + min(length, BLOCK_BYTES)
        needed += self.reserve
        if needed > self.lanes[lane].size or (self.may_split and start <= self.lanes[lane].size // 2 < needed):
            return None
        self.next = self.stamp
        self.next.sequence += 1
        self.next.previous = self.checksum
        self.next.digest = self.others_digest ^ self.mark
        mark = blake2b(self.body[self.state_at:], digest_size=8).digest()
        self.next_mark = load64(<const u8 *>PyBytes_AS_STRING(<bytes>mark))
        self.next_start, self.next_end = start, start + RECORD_BYTES + length
        self.first = <long long>fields[3]
        data = record_of(self.body, self.lanes[lane].seed, start, &self.next, &self.next_checksum)
        return lane, start, self.next_end, data

    def written(self):
        """The transaction that was encoded last is durable."""
        cdef int lane = <int>(self.next.sequence & 1)
        cdef Py_ssize_t head = CHANGE_BYTES + PyBytes_GET_SIZE(self.name)
        self.rows.append((self.first, lane, self.next_start + RECORD_BYTES + head, self.state_at - head))
        self.state = lane, self.next_start + RECORD_BYTES + self.state_at + head, self.body[self.state_at:], head
        self.stamp, self.checksum, self.mark = self.next, self.next_checksum, self.next_mark
        self.start, self.lanes[lane].end = self.next_start, self.next_end
        self.last, self.chain = self.next_last, self.next_chain

    def take(self):
        """First index, lane, offset and length of each row of the log since the last call; and the state's row."""
        rows, self.rows = self.rows, []
        return rows, self.state

    def record(self):
        """The last record: its stamp's fields, its checksum, and its start; and the end of each file's last one."""
        cdef Stamp stamp = self.stamp
        fields = stamp.sequence, stamp.previous, stamp.oldest, stamp.newest, stamp.begins, stamp.digest
        return fields, self.checksum, self.start, [self.lanes[0].end, self.lanes[1].end]
