"""Encodes journal records for the compiled core.  The Python version, `blocks.py`, produces the same bytes.

The journal writes each transaction as one record, whose body lists the row changes.  The record is followed by an
identifier in the file's next 4 KB block, so that one corrupt block cannot destroy both:

    record       header (magic, length, `Stamp`, checksum), body, zeros up to the next block
    identifier   magic, the record's offset, a copy of its header, sums, checksum, parity

The body is split at block boundaries.  The sums are the checksums of these parts, and show which block was lost.  The
parity is the XOR of the parts, and can restore that block.  `segment.py` reads the format, and
docs/internals/formats.md describes every field.

This file is included in `_core.pyx`, which provides the byte helpers and `whole`, which validates an integer argument.
"""

from cpython.buffer cimport PyBUF_SIMPLE, PyBuffer_Release, PyObject_GetBuffer


cdef enum:
    CHECKSUM_BYTES = 4
    RECORD_BYTES = 48  # A record's header, which ends with its checksum.
    IDENTIFIER_BYTES = 8  # The beginning of an identifier: its magic, and the record's offset.
    CHANGE_BYTES = 16  # A change without its name and value.

cdef enum:  # The kinds of changes.
    CHANGE_PUT = 1
    CHANGE_DELETE = 2


cdef struct Stamp:  # The fields of `segment.Stamp`, which explains them.
    u64 sequence, begins, digest
    u32 previous, oldest, newest


# ----------------------------------------------------------------------------------------------------------- checksums


cdef inline u32 crc(const u8 *p, size_t size, u32 checksum) noexcept nogil:
    """Continue `checksum` over `size` bytes, as `zlib.crc32` does."""
    return crc_end(p, size, ~checksum)


def bulk_crc32(data, checksum=0):
    """Return `zlib.crc32(data, checksum)`.  This compiled version is several times faster for long data."""
    cdef u32 result = <u32>whole("checksum", checksum)
    cdef Py_buffer buffer
    PyObject_GetBuffer(data, &buffer, PyBUF_SIMPLE)
    result = crc(<const u8 *>buffer.buf, <size_t>buffer.len, result)
    PyBuffer_Release(&buffer)
    return result


def block_sums(data, at):
    """Split `data`, which starts at file offset `at`, on block boundaries, and return the CRC-32 of each part."""
    cdef size_t shift = <size_t>whole("at", at) % BLOCK_BYTES  # Where the next part begins in its block.
    cdef size_t size, part, count
    cdef const u8 *p
    cdef u8 *sums
    cdef Py_buffer buffer
    PyObject_GetBuffer(data, &buffer, PyBUF_SIMPLE)
    try:
        size = <size_t>buffer.len
        p = <const u8 *>buffer.buf
        count = (shift + size + BLOCK_BYTES - 1) // BLOCK_BYTES if size else 0
        result = PyBytes_FromStringAndSize(NULL, CHECKSUM_BYTES * count)
        sums = <u8 *>PyBytes_AS_STRING(result)
        while size:
            part = min(size, BLOCK_BYTES - shift)
            store32(sums, crc(p, part, 0))
            sums += CHECKSUM_BYTES
            p += part
            size -= part
            shift = 0
    finally:
        PyBuffer_Release(&buffer)
    return result


def block_parity(data, at):
    """Return the XOR of the file blocks that `data` spans from offset `at`.  Bytes outside `data` count as zero."""
    cdef size_t shift = <size_t>whole("at", at) % BLOCK_BYTES
    cdef size_t size, part, i
    cdef const u8 *p
    cdef u8[BLOCK_BYTES] parity
    cdef u8 *into
    cdef Py_buffer buffer
    PyObject_GetBuffer(data, &buffer, PyBUF_SIMPLE)
    size = <size_t>buffer.len
    p = <const u8 *>buffer.buf
    memset(parity, 0, BLOCK_BYTES)
    while size:
        part = min(size, BLOCK_BYTES - shift)
        into = &parity[shift]
        for i in range(part // 8):  # Word by word, since a byte loop is not vectorized at -O1.
            store64(into + 8 * i, load64(into + 8 * i) ^ load64(p + 8 * i))
        for i in range(part - part % 8, part):
            into[i] ^= p[i]
        p += part
        size -= part
        shift = 0
    PyBuffer_Release(&buffer)
    return PyBytes_FromStringAndSize(<const char *>parity, BLOCK_BYTES)


# ------------------------------------------------------------------------------------------------------------- changes


cdef inline u8 *write_change(u8 *p, u8 kind, u8 table, bytes name, u64 number, const u8 *value, size_t size) noexcept:
    """Write a change at `p`, as `blocks.CHANGE` followed by the name and the value; return its end."""
    p[0] = kind
    p[1] = table
    p[2] = <u8>PyBytes_GET_SIZE(name)
    p[3] = <u8>(PyBytes_GET_SIZE(name) >> 8)
    store64(p + 4, number)
    store32(p + 12, <u32>size)
    p += CHANGE_BYTES
    memcpy(p, PyBytes_AS_STRING(name), PyBytes_GET_SIZE(name))
    p += PyBytes_GET_SIZE(name)
    memcpy(p, value, size)
    return p + size


def encode_changes(changes, dict tables not None):
    """Encode `Put` and `Delete` tuples as a record body.  Return it, and a `blocks.Change` that locates each change."""
    cdef list places = []
    cdef list names = []
    cdef list values = []
    cdef Py_ssize_t begin = 0
    cdef Py_ssize_t start, end, i
    cdef bytes body, name, value
    cdef u8 *p
    # The first pass finds the size, so that the body is allocated once.
    for table, text, number, argument in changes:  # The argument is a Put's value, or a Delete's last number.
        name = (<str>text).encode()
        value = argument if type(argument) is bytes else (<object>argument).to_bytes(8, "little")
        start = begin + CHANGE_BYTES + PyBytes_GET_SIZE(name)
        end = start + PyBytes_GET_SIZE(value)
        places.append((type(argument) is bytes, tables[table], name, number, begin, start, end))
        names.append(name)
        values.append(value)
        begin = end
    body = PyBytes_FromStringAndSize(NULL, begin)
    p = <u8 *>PyBytes_AS_STRING(body)
    for i in range(len(places)):
        is_put, table, _, number, _, _, _ = <tuple>places[i]
        name = names[i]
        value = values[i]
        p = write_change(
            p, CHANGE_PUT if is_put else CHANGE_DELETE, <u8><int>table, name, <u64>whole("number", number),
            <const u8 *>PyBytes_AS_STRING(value), PyBytes_GET_SIZE(value),
        )
    return body, places


# ------------------------------------------------------------------------------------------------------------- records


def encode_record(bytes body not None, seed, start, stamp):
    """Encode a record and its identifier for file offset `start`.  Return the bytes and the record's checksum."""
    cdef Stamp fields
    cdef u32 checksum = 0
    fields.sequence, fields.previous, fields.oldest, fields.newest, fields.begins, fields.digest = stamp
    return record_of(body, <u32>whole("seed", seed), <u64>whole("start", start), &fields, &checksum), checksum


cdef bytes record_of(bytes body, u32 seed, u64 start, Stamp *stamp, u32 *checksum):
    """Implement `encode_record`; `Tail` calls this too.  The record's checksum is stored in `checksum`."""
    cdef bytes sums = block_sums(body, start + RECORD_BYTES)
    cdef bint spans_blocks = PyBytes_GET_SIZE(sums) > CHECKSUM_BYTES
    cdef bytes parity = block_parity(body, start + RECORD_BYTES) if spans_blocks else body
    cdef size_t length = PyBytes_GET_SIZE(body)
    cdef size_t padding = (BLOCK_BYTES - (start + RECORD_BYTES + length) % BLOCK_BYTES) % BLOCK_BYTES
    cdef size_t identifier_size = IDENTIFIER_BYTES + RECORD_BYTES + PyBytes_GET_SIZE(sums)  # Up to its checksum.
    cdef bytes data = PyBytes_FromStringAndSize(
        NULL, RECORD_BYTES + length + padding + identifier_size + CHECKSUM_BYTES + PyBytes_GET_SIZE(parity)
    )
    cdef u8 *header = <u8 *>PyBytes_AS_STRING(data)
    cdef u8 *p = header + RECORD_BYTES

    # The header, as `blocks.RECORD`.  Its checksum depends on the file and the offset, so a misplaced block is invalid.
    memcpy(header, b"\x93Rec", 4)
    store32(header + 4, <u32>length)
    store64(header + 8, stamp.sequence)
    store32(header + 16, stamp.previous)
    store32(header + 20, stamp.oldest)
    store32(header + 24, stamp.newest)
    store64(header + 28, stamp.begins)
    store64(header + 36, stamp.digest)
    checksum[0] = crc(header, RECORD_BYTES - CHECKSUM_BYTES, seed ^ <u32>start)
    checksum[0] = crc(<u8 *>PyBytes_AS_STRING(sums), PyBytes_GET_SIZE(sums), checksum[0])
    store32(header + RECORD_BYTES - CHECKSUM_BYTES, checksum[0])

    # The body, and zeros up to the next block.
    memcpy(p, PyBytes_AS_STRING(body), length)
    p += length
    memset(p, 0, padding)
    p += padding

    # The identifier.
    memcpy(p, b"\x93Idf", 4)
    store32(p + 4, <u32>start)
    memcpy(p + IDENTIFIER_BYTES, header, RECORD_BYTES)
    memcpy(p + IDENTIFIER_BYTES + RECORD_BYTES, PyBytes_AS_STRING(sums), PyBytes_GET_SIZE(sums))
    store32(p + identifier_size, crc(p, identifier_size, seed))
    memcpy(p + identifier_size + CHECKSUM_BYTES, PyBytes_AS_STRING(parity), PyBytes_GET_SIZE(parity))
    return data
