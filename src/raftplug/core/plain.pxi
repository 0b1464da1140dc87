"""Plain data as bytes, and back: a part of `_core.pyx`.

msgpack makes the bytes.  `encode` and `decode` do what the functions of `codec.py` do, which have the docstrings.  They
check the types in C, and leave to those functions what has another type, and each error.
"""

from random import SystemRandom

from msgpack import Packer, unpackb

from raftplug import codec

cdef enum:
    KEPT_BYTES = 64 << 10  # A packer keeps the memory of its largest value.

cdef int PLAIN_DEPTH = codec.DEPTH
# Idle packers of plain data, and of messages: making one costs more than using it.
cdef list packers = []
cdef list message_packers = []
cdef double MARK = SystemRandom().random()  # No other process knows it.
cdef bytes PACKED_MARK = Packer().pack(MARK)


cdef bint is_plain(object value, int depth) except -1:
    """Whether a value is plain data, in which lists and dicts are nested at most `depth` deep."""
    kind = type(value)
    if kind is str or kind is int or kind is bytes or value is None or kind is bool or kind is float:
        return True
    if depth == 0:
        return False
    if kind is list:
        for item in <list>value:
            if not is_plain(item, depth - 1):
                return False
        return True
    if kind is dict:
        for key, item in (<dict>value).items():
            if (type(key) is not str and type(key) is not int) or not is_plain(item, depth - 1):
                return False
        return True
    return False


cdef bytes pack_with(object packer, list idle, object value):
    cdef bytes data = packer.pack(value)
    if len(data) <= KEPT_BYTES:
        idle.append(packer)
    return data


def pack(list message not None):
    """Return the bytes of a message of raftplug's own, which nothing checks."""
    return pack_with(message_packers.pop() if message_packers else Packer(), message_packers, message)


def encode(value):
    """Return the bytes of plain data."""
    try:
        if is_plain(value, PLAIN_DEPTH):
            # With strict_types, it converts no value that another thread puts in meanwhile.
            return pack_with(packers.pop() if packers else Packer(strict_types=True), packers, value)
    except Exception:
        pass
    return codec.encode(value)


def decode(bytes data not None):
    """Return the plain data that `data` encodes."""
    try:
        value = unpackb(data, strict_map_key=False)
        if is_plain(value, PLAIN_DEPTH):
            return value
    except Exception:
        pass
    return codec.decode(data)


cpdef list decode_run(Log log, long long lo, long long hi):
    """The transitions of entries lo to hi - 1, decoded, and `MARK` after each.

    msgpack decodes all at once, as one list.  A payload that is not one whole value displaces a mark.

    Returns: None if there is such a one, or one that is not plain data, or an entry of another kind, or two terms.
    """
    cdef Py_ssize_t count = 2 * (hi - lo)
    cdef Py_ssize_t at, size
    cdef bytes packed
    cdef const u8 *p
    cdef u8 *end
    cdef list found
    size = log._bytes_between(lo, hi) + (9 - HEADER_BYTES) * (hi - lo) + 5
    if lo == hi or log._term_at(lo) != log._term_at(hi - 1):
        return None
    packed = PyBytes_FromStringAndSize(NULL, size)
    end = <u8 *>PyBytes_AS_STRING(packed)
    end[0], end[1], end[2] = 0xDD, count >> 24 & 0xFF, count >> 16 & 0xFF
    end[3], end[4] = count >> 8 & 0xFF, count & 0xFF
    end += 5
    p = log.at(lo)
    while lo < hi:
        if p[16] != TRANSITION:
            return None
        size = load32(p + 17)
        memcpy(end, p + HEADER_BYTES, size)
        memcpy(end + size, PyBytes_AS_STRING(PACKED_MARK), 9)
        end += size + 9
        p += size + HEADER_BYTES
        lo += 1
    try:
        found = unpackb(packed, strict_map_key=False)
    except Exception:
        return None
    for at in range(0, count, 2):
        mark = found[at + 1]
        if type(mark) is not float or <double>mark != MARK or not is_plain(found[at], PLAIN_DEPTH):
            return None
    return found
