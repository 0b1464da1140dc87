"""The bytes of a frame: a part of `_core.pyx`."""

# The frames: the docstrings are in framing.py.

from libc.string cimport memcmp

cdef enum:
    FRAME_BYTES = 60
    ITEM_BYTES = 13

cdef extern from "Python.h":
    object PyObject_CallOneArg(object called, object argument)


def join_frame(
    key_id, bytes cluster_id not None, bytes directory_id not None, boot, nonce, sequence, bytes ids not None, items
):
    """Return a frame without its MAC."""
    cdef Py_ssize_t size = FRAME_BYTES + PyBytes_GET_SIZE(ids)
    cdef bytes body, data
    cdef list given = []
    cdef u8 *p
    if PyBytes_GET_SIZE(cluster_id) != 16 or PyBytes_GET_SIZE(directory_id) != 16:
        raise refusals.wrong_uuids()
    for group, kind, part in items:
        body = part
        size += ITEM_BYTES + PyBytes_GET_SIZE(body)
        given.append((whole("group", group), <u8><int>kind, body))  # The next loop runs no code of the caller's.
    data = PyBytes_FromStringAndSize(NULL, size)
    p = <u8 *>PyBytes_AS_STRING(data)
    memcpy(p, b"RP\x01", 3)
    p[3] = <u8><int>key_id
    memcpy(p + 4, PyBytes_AS_STRING(cluster_id), 16)
    memcpy(p + 20, PyBytes_AS_STRING(directory_id), 16)
    store64(p + 36, <u64>boot)
    store64(p + 44, <u64>nonce)
    store64(p + 52, <u64>sequence)
    p += FRAME_BYTES
    memcpy(p, PyBytes_AS_STRING(ids), PyBytes_GET_SIZE(ids))
    p += PyBytes_GET_SIZE(ids)
    for group, kind, part in given:
        body = part
        size = PyBytes_GET_SIZE(body)
        store64(p, <u64>group)
        p[8] = <u8><int>kind
        store32(p + 9, <u32>size)
        memcpy(p + ITEM_BYTES, PyBytes_AS_STRING(body), size)
        p += ITEM_BYTES + size
    return data


def split_frame(bytes data not None, Py_ssize_t end, read_id, item):
    """Return the fields of a frame: cluster id, directory id, boot, nonce, sequence, sender, receiver and items."""
    cdef const u8 *p = <const u8 *>PyBytes_AS_STRING(data)
    cdef u64 boot, nonce, sequence
    cdef Py_ssize_t middle, at
    if not FRAME_BYTES < end <= PyBytes_GET_SIZE(data):
        raise MalformedMessage("a frame that ends within an id")
    boot, nonce, sequence = load64(p + 36), load64(p + 44), load64(p + 52)
    if boot | nonce | sequence > <u64>LARGEST:
        raise MalformedMessage("a frame with a number out of range")
    middle = FRAME_BYTES + 1 + p[FRAME_BYTES]
    at = middle + 1 + p[middle] if middle < end else end + 1
    if at > end:
        raise MalformedMessage("a frame that ends within an id")
    source = PyObject_CallOneArg(read_id, PyBytes_FromStringAndSize(<char *>p + FRAME_BYTES + 1, p[FRAME_BYTES]))
    target = PyObject_CallOneArg(read_id, PyBytes_FromStringAndSize(<char *>p + middle + 1, p[middle]))
    items = [PyObject_CallOneArg(item, each) for each in read_items(p, at, end)]
    return (
        PyBytes_FromStringAndSize(<char *>p + 4, 16), PyBytes_FromStringAndSize(<char *>p + 20, 16),
        boot, nonce, sequence, source, target, items,
    )


cdef list read_items(const u8 *p, Py_ssize_t at, Py_ssize_t end):
    cdef Py_ssize_t start
    cdef list items = []
    while at < end:
        start = at + ITEM_BYTES
        if start > end:
            raise MalformedMessage("a frame that ends within an item")
        if load32(p + at + 9) > <u64>(end - start) or load64(p + at) > <u64>LARGEST:
            raise MalformedMessage("a frame whose item is out of bounds")
        items.append((load64(p + at), p[at + 8], PyBytes_FromStringAndSize(<char *>p + start, load32(p + at + 9))))
        at = start + <Py_ssize_t>load32(p + at + 9)
    return items


cdef inline bytes frame_origin(bytes data):
    return PyBytes_FromStringAndSize(data, min(len(data), FRAME_BYTES - 8))


cdef bytes frame_ids(bytes data):
    cdef Py_ssize_t middle = FRAME_BYTES + 1 + <u8>data[FRAME_BYTES]
    return data[FRAME_BYTES:middle + 1 + <u8>data[middle]]


cdef inline bint has_ids(bytes data, bytes ids) except -1:
    if len(data) < FRAME_BYTES + len(ids) + 16:
        return False
    return not memcmp(PyBytes_AS_STRING(data) + FRAME_BYTES, PyBytes_AS_STRING(ids), len(ids))


cdef inline long long frame_sequence(bytes data) except -1:
    cdef const u8 *p = <const u8 *>PyBytes_AS_STRING(data)
    if len(data) < FRAME_BYTES or load64(p + FRAME_BYTES - 8) > <u64>LARGEST:
        raise MalformedMessage("a frame with a number out of range")
    return <long long>load64(p + FRAME_BYTES - 8)


cdef inline list frame_items(bytes data, Py_ssize_t ids):
    return read_items(<const u8 *>PyBytes_AS_STRING(data), FRAME_BYTES + ids, len(data) - 16)
