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


cpdef list decode_run(list entries):
    """The transitions of entries, decoded, and `MARK` after each.

    msgpack decodes all at once, as one list.  A payload that is not one whole value displaces a mark.

    Returns: None if there is such a one, or one that is not plain data, or an entry of another kind.
    """
    cdef Py_ssize_t at, count = 2 * len(entries)
    cdef int kind
    cdef list found, payloads = []
    for kind, _, payload in entries:
        if kind != TRANSITION:
            return None
        payloads.append(payload)
    packed = b"".join((b"\xdd", (<object>count).to_bytes(4, "big"), PACKED_MARK.join(payloads), PACKED_MARK))
    try:
        found = unpackb(packed, strict_map_key=False)
    except Exception:
        return None
    for at in range(0, count, 2):
        mark = found[at + 1]
        if type(mark) is not float or <double>mark != MARK or not is_plain(found[at], PLAIN_DEPTH):
            return None
    return found
