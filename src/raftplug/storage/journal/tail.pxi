"""`Tail`, the fast path of a commit: it encodes a write that only appends entries to the tail of one group's log.

Nearly all commits of a busy node are such *plain appends*.  The general path turns a `Write` into rows, the rows into
changes, and the changes into a record, and then updates the journal's index.  A `Tail` produces the same bytes in one
call.  It keeps a private copy of the few numbers that change from one record to the next, and collects the locations of
the new rows until the index needs them.

It does no I/O.  `RecordStorage.commit` offers it each write, and `Journal.write_tail` writes and syncs the result.  The
fast path ends with the first write that the tail declines, and `Journal.end_tail` then copies the numbers back into the
journal.  The Python core has no fast path.

This file is included in `_core.pyx`.  It uses the encoders of `commit_record.pxi`.
"""

from hashlib import blake2b


cdef enum:  # Positions in the tuple `interface.Write`.
    WRITE_GROUP = 0
    WRITE_TERM = 1
    WRITE_VOTE = 2
    WRITE_FIRST = 3
    WRITE_BLOCK = 4
    WRITE_OTHERS = 5

cdef enum:
    LOG_ROW_BYTES = 1 << 20  # Same as `write_plan._ROW_BYTES`.  The general path splits a larger block into rows.
    MSGPACK_NUMBER_BYTES = 9  # The maximum size of an encoded number.
    MSGPACK_UINT8 = 0xCC
    MSGPACK_UINT16 = 0xCD
    MSGPACK_UINT32 = 0xCE
    MSGPACK_UINT64 = 0xCF


cdef struct Side:  # One of the two files that the records alternate between.
    u64 end  # The end offset of the file's last record.
    u64 size
    u32 seed  # The initial value of the file's checksums.


cdef inline u8 *pack_number(u8 *p, u64 number) noexcept nogil:
    """Write an unsigned number as msgpack does, in the fewest bytes; return the end."""
    cdef int size, i
    if number < 128:
        p[0] = <u8>number
        return p + 1
    if number < 1 << 8:
        p[0] = MSGPACK_UINT8
        size = 1
    elif number < 1 << 16:
        p[0] = MSGPACK_UINT16
        size = 2
    elif number < 1ULL << 32:
        p[0] = MSGPACK_UINT32
        size = 4
    else:
        p[0] = MSGPACK_UINT64
        size = 8
    for i in range(size):  # Big-endian.
        p[1 + i] = <u8>(number >> 8 * (size - 1 - i))
    return p + 1 + size


@cython.final
cdef class Tail:
    """Encodes one group's consecutive append-only writes as journal records, each with a log row and a state row.

    Call `encode`, write and sync the resulting bytes, and then call `written`.  Nothing advances until `written` is
    called, so a write that failed on a full disk can be encoded again.

    Args:
        group: the name of the group.
        tables: the numbers of the tables "log" and "state".
        state: the group's term, vote, last index, and the log checksum at that index.
        row: the constant parts of the state row: its bytes before the last index, its bytes after the log checksum,
            and the initial value of the row's own checksum.
        others: the values that the `Write` fields after `block` have in a plain append.
        sides: the fields of a `Side`, for each of the two files.
        stamp: the `segment.Stamp` of the journal's last record.
        checksum: the checksum of that record.
        digest: the XOR of the hashes of all small rows, such as terms and votes, except this group's state row.  If
            startup cannot read some record, the digest shows whether a vote was lost: see `index`.
        state_hash: the hash of this group's state row.
        needs_next_pair: whether the next pair of files has yet to be created.  The general path starts creating it
            when a file becomes half full, so the tail declines the record that crosses the middle.
        reserve: the bytes that must stay free at the end of a file.
    """

    # Constant.
    cdef readonly str group
    cdef bytes name  # The group name, encoded.
    cdef readonly long long term
    cdef object vote
    cdef tuple others
    cdef u8 log_table, state_table
    cdef bytes state_prefix, state_suffix
    cdef u32 seal_seed
    cdef u64 others_digest
    cdef bint needs_next_pair
    cdef u64 reserve

    # As of the last durable record.
    cdef readonly long long last
    cdef readonly u32 chain  # The log's checksum at `last`.
    cdef readonly u32 checksum  # The record's checksum.
    cdef Stamp stamp
    cdef u64 start
    cdef u64 state_hash
    cdef Side[2] sides

    # The values for the most recently encoded record; `written` makes them current.
    cdef long long next_first, next_last
    cdef u32 next_chain, next_checksum
    cdef Stamp next_stamp
    cdef u64 next_start, next_end
    cdef u64 next_state_hash
    cdef bytes body
    cdef size_t state_at  # Where the change of the state row begins in `body`.

    # For the journal's index: see `take`.
    cdef readonly list rows
    cdef readonly tuple state

    def __cinit__(
        self, str group not None, tables, state, row, tuple others not None, sides, stamp, checksum, digest,
        state_hash, bint needs_next_pair, reserve,
    ):
        cdef int i
        self.group = group
        self.name = group.encode()
        self.others = others
        self.log_table, self.state_table = tables
        self.term, self.vote, self.last, self.chain = state
        self.state_prefix, self.state_suffix, self.seal_seed = row
        for i in range(2):
            self.sides[i].end, self.sides[i].size, self.sides[i].seed = sides[i]
        (
            self.stamp.sequence, self.stamp.previous, self.stamp.oldest, self.stamp.newest, self.stamp.begins,
            self.stamp.digest,
        ) = stamp
        self.checksum = checksum
        self.others_digest = digest
        self.state_hash = state_hash
        self.needs_next_pair = needs_next_pair
        self.reserve = reserve
        self.rows = []

    def __reduce__(self):
        raise refusals.copied(self)

    def encode(self, write):
        """Encode a `Write`.  Return the record's side (file), its start and end offsets, and the bytes to write.

        Return None if the write needs the general path, which also reports invalid writes.
        """
        cdef tuple fields
        cdef bytes block, value
        cdef u8 *at
        cdef u8 *row
        cdef Py_ssize_t block_size, head_size, i
        cdef u64 value_size, body_size, start, needed
        cdef int side

        # Is it a plain append of this group, directly after the last one?
        if not isinstance(write, tuple) or len(write) != WRITE_OTHERS + len(self.others):
            return None
        fields = <tuple>write  # Without the cast, Cython refuses a subclass of tuple.
        if fields[WRITE_FIRST] != self.last + 1 or fields[WRITE_TERM] != self.term or fields[WRITE_GROUP] != self.group:
            return None
        for i in range(len(self.others)):
            if fields[WRITE_OTHERS + i] is not self.others[i] and fields[WRITE_OTHERS + i] != self.others[i]:
                return None
        block = fields[WRITE_BLOCK]
        block_size = PyBytes_GET_SIZE(block)
        if not block_size or block_size > LOG_ROW_BYTES or fields[WRITE_VOTE] != self.vote:
            return None
        try:
            self.next_last, self.next_chain, _ = end_of_block(block, fields[WRITE_FIRST], self.chain, 0, self.term)
        except MalformedMessage:
            return None

        # The state row: a seal (a checksum of the rest of the row), and the state with the log's new end.
        value_size = CHECKSUM_BYTES + PyBytes_GET_SIZE(self.state_prefix) + PyBytes_GET_SIZE(self.state_suffix)
        value = PyBytes_FromStringAndSize(NULL, value_size + 2 * MSGPACK_NUMBER_BYTES)
        row = <u8 *>PyBytes_AS_STRING(value)
        at = row + CHECKSUM_BYTES
        memcpy(at, PyBytes_AS_STRING(self.state_prefix), PyBytes_GET_SIZE(self.state_prefix))
        at = pack_number(at + PyBytes_GET_SIZE(self.state_prefix), <u64>self.next_last)
        at = pack_number(at, self.next_chain)
        memcpy(at, PyBytes_AS_STRING(self.state_suffix), PyBytes_GET_SIZE(self.state_suffix))
        value_size = <u64>(at + PyBytes_GET_SIZE(self.state_suffix) - row)
        store32(row, crc(row + CHECKSUM_BYTES, value_size - CHECKSUM_BYTES, self.seal_seed))

        # The record's body: a change for each of the two rows.
        head_size = CHANGE_BYTES + PyBytes_GET_SIZE(self.name)
        self.state_at = head_size + block_size
        body_size = self.state_at + head_size + value_size
        self.body = PyBytes_FromStringAndSize(NULL, <Py_ssize_t>body_size)
        at = write_change(
            <u8 *>PyBytes_AS_STRING(self.body), CHANGE_PUT, self.log_table, self.name, <u64>fields[WRITE_FIRST],
            <const u8 *>PyBytes_AS_STRING(block), block_size,
        )
        write_change(at, CHANGE_PUT, self.state_table, self.name, 0, row, value_size)

        # Do the record and its identifier fit into the file?  The size is computed as in `segment.written_bytes`: the
        # identifier has a header copy, a checksum for each block that the body may touch, and a parity block.
        side = <int>((self.stamp.sequence + 1) & 1)
        start = self.sides[side].end
        needed = (start + RECORD_BYTES + body_size + BLOCK_BYTES - 1) // BLOCK_BYTES * BLOCK_BYTES
        needed += IDENTIFIER_BYTES + RECORD_BYTES + CHECKSUM_BYTES * (body_size // BLOCK_BYTES + 3)
        needed += min(body_size, BLOCK_BYTES) + self.reserve
        if needed > self.sides[side].size:
            return None
        if self.needs_next_pair and start <= self.sides[side].size // 2 < needed:
            return None

        # The record.  Its digest covers the small rows before this record, so use the previous state row's hash.
        self.next_stamp = self.stamp
        self.next_stamp.sequence += 1
        self.next_stamp.previous = self.checksum
        self.next_stamp.digest = self.others_digest ^ self.state_hash
        state_hash = blake2b(self.body[self.state_at:], digest_size=8).digest()
        self.next_state_hash = load64(<const u8 *>PyBytes_AS_STRING(<bytes>state_hash))
        self.next_start = start
        self.next_end = start + RECORD_BYTES + body_size
        self.next_first = <long long>fields[WRITE_FIRST]
        data = record_of(self.body, self.sides[side].seed, start, &self.next_stamp, &self.next_checksum)
        return side, start, self.next_end, data

    def written(self):
        """Advance past the record that was encoded last, which is durable now."""
        cdef int side = <int>(self.next_stamp.sequence & 1)
        cdef Py_ssize_t head_size = CHANGE_BYTES + PyBytes_GET_SIZE(self.name)  # The size of a change before its value.
        cdef u64 body_at = self.next_start + RECORD_BYTES
        self.rows.append((self.next_first, side, body_at + head_size, self.state_at - head_size))
        self.state = side, body_at + self.state_at + head_size, self.body[self.state_at:], head_size
        self.stamp = self.next_stamp
        self.checksum = self.next_checksum
        self.state_hash = self.next_state_hash
        self.start = self.next_start
        self.sides[side].end = self.next_end
        self.last = self.next_last
        self.chain = self.next_chain

    def take(self):
        """Return the rows that the journal's index lacks: the log rows since the last call, and the newest state row.

        Each log row is (first index, side, value offset, value length).  The state row is (side, value offset, the
        encoded change that wrote it, the value's offset within that change).
        """
        rows = self.rows
        self.rows = []
        return rows, self.state

    def record(self):
        """Return the last durable record's stamp, checksum and start, and the end of the last record in each file."""
        cdef Stamp stamp = self.stamp
        fields = stamp.sequence, stamp.previous, stamp.oldest, stamp.newest, stamp.begins, stamp.digest
        return fields, self.checksum, self.start, [self.sides[0].end, self.sides[1].end]
