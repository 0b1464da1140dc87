"""The bytes of a journal: a part of `_core.pyx`.

`blocks.py` has the docstrings of the functions, and the same functions for the Python core.
"""

from cpython.buffer cimport PyBUF_SIMPLE, PyBuffer_Release, PyObject_GetBuffer


def block_sums(data, at):
    """Return the CRC-32 of each part of `data` that lies in one block of the file, 4 bytes each."""
    cdef size_t shift = <size_t>whole("at", at) % BLOCK_BYTES
    cdef size_t size, part
    cdef const u8 *p
    cdef u8 *sums
    cdef Py_buffer buffer
    PyObject_GetBuffer(data, &buffer, PyBUF_SIMPLE)
    try:
        size = <size_t>buffer.len
        p = <const u8 *>buffer.buf
        result = PyBytes_FromStringAndSize(NULL, 4 * ((shift + size + BLOCK_BYTES - 1) // BLOCK_BYTES if size else 0))
        sums = <u8 *>PyBytes_AS_STRING(result)
        while size:
            part = min(size, BLOCK_BYTES - shift)
            store32(sums, crc_end(p, part, <u32>0xFFFFFFFF))
            sums += 4
            p += part
            size -= part
            shift = 0
    finally:
        PyBuffer_Release(&buffer)
    return result


def block_parity(data, at):
    """Return the XOR of the file's blocks; bytes outside `data` count as zero."""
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
        for i in range(part // 8):  # With -O1 no compiler vectorizes a loop over bytes.
            store64(into + 8 * i, load64(into + 8 * i) ^ load64(p + 8 * i))
        for i in range(part - part % 8, part):
            into[i] ^= p[i]
        p += part
        size -= part
        shift = 0
    PyBuffer_Release(&buffer)
    return PyBytes_FromStringAndSize(<const char *>parity, BLOCK_BYTES)


cdef enum:
    RECORD_BYTES = 48
    IDENTIFIER_BYTES = 8
    CHANGE_BYTES = 16


cdef inline u8 *write_change(u8 *p, u8 kind, u8 table, bytes name, u64 number, const u8 *value, size_t size) noexcept:
    """Write a change; return the end."""
    p[0], p[1] = kind, table
    p[2], p[3] = <u8>PyBytes_GET_SIZE(name), <u8>(PyBytes_GET_SIZE(name) >> 8)
    store64(p + 4, number)
    store32(p + 12, <u32>size)
    p += CHANGE_BYTES
    memcpy(p, PyBytes_AS_STRING(name), PyBytes_GET_SIZE(name))
    p += PyBytes_GET_SIZE(name)
    memcpy(p, value, size)
    return p + size


def encode_changes(changes, dict tables not None):
    """Return the body of a record, and the place of each change in it."""
    cdef list places = [], names = [], values = []
    cdef Py_ssize_t begin = 0, start, end, i
    cdef bytes body, name, value
    cdef u8 *p
    for table, text, number, last in changes:
        name = (<str>text).encode()
        value = last if type(last) is bytes else (<object>last).to_bytes(8, "little")
        start = begin + CHANGE_BYTES + PyBytes_GET_SIZE(name)
        end = start + PyBytes_GET_SIZE(value)
        places.append((type(last) is bytes, tables[table], name, number, begin, start, end))
        names.append(name)
        values.append(value)
        begin = end
    body = PyBytes_FromStringAndSize(NULL, begin)
    p = <u8 *>PyBytes_AS_STRING(body)
    for i in range(len(places)):
        is_put, table, _, number, _, _, _ = <tuple>places[i]
        name, value = names[i], values[i]
        p = write_change(
            p, 1 if is_put else 2, <u8><int>table, name, <u64>whole("number", number),
            <const u8 *>PyBytes_AS_STRING(value), PyBytes_GET_SIZE(value),
        )
    return body, places


cdef inline u32 crc(const u8 *p, size_t size, u32 checksum) noexcept nogil:
    """zlib's crc32."""
    return crc_end(p, size, ~checksum)


def bulk_crc32(data, checksum=0):
    """Return `zlib.crc32(data, checksum)`, which the compiled core computes several times as fast for long data."""
    cdef u32 result = <u32>whole("checksum", checksum)
    cdef Py_buffer buffer
    PyObject_GetBuffer(data, &buffer, PyBUF_SIMPLE)
    result = crc(<const u8 *>buffer.buf, <size_t>buffer.len, result)
    PyBuffer_Release(&buffer)
    return result


def encode_record(bytes body not None, seed, start, stamp):
    """Return what to write at offset `start` of a file: a record, and in the next block its identifier."""
    cdef Stamp fields
    cdef u32 checksum = 0
    fields.sequence, fields.previous, fields.oldest, fields.newest, fields.begins, fields.digest = stamp
    return record_of(body, <u32>whole("seed", seed), <u64>whole("start", start), &fields, &checksum), checksum


cdef struct Stamp:  # The fields of `segment.Stamp`.
    u64 sequence, begins, digest
    u32 previous, oldest, newest


cdef bytes record_of(bytes body, u32 seed, u64 start, Stamp *stamp, u32 *checksum):
    """The bytes of a record at offset `start`, with its identifier; `checksum` gets the record's."""
    cdef bytes sums = block_sums(body, start + RECORD_BYTES)
    cdef bytes parity = block_parity(body, start + RECORD_BYTES) if PyBytes_GET_SIZE(sums) > 4 else body
    cdef size_t length = PyBytes_GET_SIZE(body)
    cdef size_t padding = (BLOCK_BYTES - (start + RECORD_BYTES + length) % BLOCK_BYTES) % BLOCK_BYTES
    cdef size_t proof = IDENTIFIER_BYTES + RECORD_BYTES + PyBytes_GET_SIZE(sums)
    cdef bytes data = PyBytes_FromStringAndSize(
        NULL, RECORD_BYTES + length + padding + proof + 4 + PyBytes_GET_SIZE(parity)
    )
    cdef u8 *header = <u8 *>PyBytes_AS_STRING(data)
    cdef u8 *p = header + RECORD_BYTES
    memcpy(header, b"\x93Rec", 4)
    store32(header + 4, <u32>length)
    store64(header + 8, stamp.sequence)
    store32(header + 16, stamp.previous)
    store32(header + 20, stamp.oldest)
    store32(header + 24, stamp.newest)
    store64(header + 28, stamp.begins)
    store64(header + 36, stamp.digest)
    checksum[0] = crc(header, RECORD_BYTES - 4, seed ^ <u32>start)
    checksum[0] = crc(<u8 *>PyBytes_AS_STRING(sums), PyBytes_GET_SIZE(sums), checksum[0])
    store32(header + RECORD_BYTES - 4, checksum[0])
    memcpy(p, PyBytes_AS_STRING(body), length)
    p += length
    memset(p, 0, padding)
    p += padding
    memcpy(p, b"\x93Idf", 4)
    store32(p + 4, <u32>start)
    memcpy(p + IDENTIFIER_BYTES, header, RECORD_BYTES)
    memcpy(p + IDENTIFIER_BYTES + RECORD_BYTES, PyBytes_AS_STRING(sums), PyBytes_GET_SIZE(sums))
    store32(p + proof, crc(p, proof, seed))
    memcpy(p + proof + 4, PyBytes_AS_STRING(parity), PyBytes_GET_SIZE(parity))
    return data
