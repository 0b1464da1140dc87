"""The binary format of a log entry, and its verification.  Part of `_core.pyx`; `log.py` is the Python counterpart.

An entry has the same bytes in memory, on the wire and on disk::

    index  term  kind  length  checksum  payload
    8      8     1     4       4         `length` bytes

The checksum is the CRC-32 of the other fields, seeded with the previous entry's checksum.  So it covers the whole log
up to this entry, and is also called the entry's chain value.  A block is a sequence of consecutive entries.
"""

cdef enum:
    ENTRY_INDEX_AT = 0
    ENTRY_TERM_AT = 8
    ENTRY_KIND_AT = 16
    ENTRY_LENGTH_AT = 17
    ENTRY_CHECKSUM_AT = 21
    HEADER_BYTES = 25  # ENTRY_HEADER_BYTES, as a compile-time constant.
    PAYLOAD_BYTES_IN_HEADER_ROUNDS = 11  # With the 21 bytes before the checksum, they fill two rounds of the CRC.


cdef struct EntryHeader:
    u64 term
    u32 checksum
    u32 length  # The length of the payload.
    Py_ssize_t end  # The position in the block at which the entry ends.


cdef struct ChecksumCache:
    # Consecutive entries nearly always share their term and the upper half of their index, so what these 12 bytes
    # contribute to the CRC is computed once.  Zeros contribute 0, so a cache that is all zeros is valid.
    u32 index_high
    u32 contribution
    u64 term


cdef inline u32 entry_checksum(const u8 *entry, u32 length, u32 previous, ChecksumCache *cache) noexcept nogil:
    """Compute an entry's checksum from its header, its payload of `length` bytes, and the `previous` checksum."""
    cdef const u8 *payload = entry + HEADER_BYTES
    cdef u32 index_high = load32(entry + ENTRY_INDEX_AT + 4)
    cdef u64 term = load64(entry + ENTRY_TERM_AT)
    cdef u32 state
    if index_high != cache.index_high or term != cache.term:
        cache.index_high = index_high
        cache.term = term
        cache.contribution = crc_word(index_high, 8) ^ crc_word(<u32>term, 4) ^ crc_word(<u32>(term >> 32), 0)

    # The first round: index and term.
    state = crc_word(~previous ^ load32(entry + ENTRY_INDEX_AT), 12) ^ cache.contribution

    # Five bytes of the header remain: a word with the kind and three bytes of the length, and the length's last byte.
    if length < PAYLOAD_BYTES_IN_HEADER_ROUNDS:
        state = crc_word(state ^ load32(entry + ENTRY_KIND_AT), 0)
        state = crc_add_byte(state, entry[ENTRY_LENGTH_AT + 3])
        return crc_end(payload, length, state)
    state = (
        crc_word(entry[ENTRY_LENGTH_AT + 3] | load32(payload) << 8, 8)
        ^ crc_word(load32(payload + 3), 4)
        ^ crc_word(load32(payload + 7), 0)
        ^ crc_word(state ^ load32(entry + ENTRY_KIND_AT), 12)
    )
    return crc_end(payload + PAYLOAD_BYTES_IN_HEADER_ROUNDS, length - PAYLOAD_BYTES_IN_HEADER_ROUNDS, state)


cdef inline bytes copy_payload(const u8 *entry):
    """Return a copy of an entry's payload.  The caller must know that the entry is complete."""
    return PyBytes_FromStringAndSize(<const char *>entry + HEADER_BYTES, <Py_ssize_t>load32(entry + ENTRY_LENGTH_AT))


cdef inline int read_entry(
    const u8 *block,
    Py_ssize_t size,
    Py_ssize_t position,
    u64 index,
    u64 min_term,
    u64 max_term,
    EntryHeader *header,
) except -1:
    """Fill `header` from the entry at `position` in a block of `size` bytes.  The checksum is read, but not verified.

    Raises:
        MalformedBlock: the entry is cut off, is not entry `index`, or has a term outside [min_term, max_term].
    """
    cdef Py_ssize_t after_header = size - position - HEADER_BYTES
    cdef const u8 *p = block + position
    if after_header < 0 or load64(p + ENTRY_INDEX_AT) != index or index > <u64>LARGEST_INDEX:
        raise malformed_entry(p, after_header, index, min_term, max_term)
    header.term = load64(p + ENTRY_TERM_AT)
    header.length = load32(p + ENTRY_LENGTH_AT)
    if header.term < min_term or header.term > max_term or header.length > <u64>after_header:
        raise malformed_entry(p, after_header, index, min_term, max_term)
    header.checksum = load32(p + ENTRY_CHECKSUM_AT)
    header.end = position + HEADER_BYTES + <Py_ssize_t>header.length
    return 0


cdef object malformed_entry(const u8 *p, Py_ssize_t after_header, u64 index, u64 min_term, u64 max_term):
    """Return the error for an entry that `read_entry` rejects.  A separate function keeps the inlined code short."""
    cdef u64 term
    if after_header < 0:
        return refusals.header_cut(index, after_header + HEADER_BYTES)
    if load64(p + ENTRY_INDEX_AT) != index or index > <u64>LARGEST_INDEX:
        return refusals.wrong_index(index, load64(p + ENTRY_INDEX_AT))
    term = load64(p + ENTRY_TERM_AT)
    if term < min_term or term > max_term:
        return refusals.wrong_term(index, term, min_term, max_term)
    return refusals.payload_cut(index, load32(p + ENTRY_LENGTH_AT), after_header)


def end_of_block(bytes block not None, first, checksum, lowest, highest):
    """Verify a block, and return the index, checksum and term of its last entry.

    The block must begin with entry `first`, and `checksum` is that of the preceding entry.  All terms must be in
    [lowest, highest].
    """
    cdef const u8 *p = <const u8 *>PyBytes_AS_STRING(block)
    cdef Py_ssize_t size = PyBytes_GET_SIZE(block)
    cdef Py_ssize_t position = 0
    cdef u64 index = <u64>whole("first", first)
    cdef u64 max_term = <u64>whole("highest", highest)
    cdef u32 previous = <u32>whole("checksum", checksum)
    cdef ChecksumCache cache
    cdef EntryHeader header
    memset(&cache, 0, sizeof(cache))
    header.term = <u64>whole("lowest", lowest)
    if not size:
        raise refusals.empty_block()
    while position < size:
        read_entry(p, size, position, index, header.term, max_term, &header)  # Terms never decrease in a log.
        if entry_checksum(p + position, header.length, previous, &cache) != header.checksum:
            raise refusals.wrong_check(index)
        previous = header.checksum
        position = header.end
        index += 1
    return index - 1, previous, header.term
