"""The 32-bit checksum of a transition's result, by which replicas notice that they have computed different results.

This is a part of `_core.pyx`.  It must return exactly what `checksums.py` does, which explains the computation: members
of one group may run different cores, and the checksums are stored.
"""

from cpython.long cimport PyLong_AsUnsignedLongLongMask
from cpython.unicode cimport PyUnicode_DATA

cdef extern from "Python.h":
    bint PyUnicode_IS_COMPACT_ASCII(object text)

from struct import pack as pack_struct

cdef enum:
    OF_FALSE = 1, OF_TRUE, OF_INT, OF_FLOAT, OF_STR, OF_BYTES, OF_LIST, OF_DICT, OF_OTHER
    TOO_DEEP = -1


cdef inline unsigned long long scattered(unsigned long long number) noexcept:
    return number * 0x9E3779B97F4A7C15ULL >> 32


cdef inline u32 checksum_of_bytes(bytes data, u32 tag) noexcept:
    return crc_end(<const u8 *>PyBytes_AS_STRING(data), PyBytes_GET_SIZE(data), ~tag)


cdef long long nested_checksum(object value, int depth) except -2:
    """Return the checksum, or TOO_DEEP if the value has more than `depth` levels."""
    cdef unsigned long long total, mixed
    cdef long long first, second
    kind = type(value)
    if kind is str:
        if PyUnicode_IS_COMPACT_ASCII(value):
            return crc_end(<const u8 *>PyUnicode_DATA(value), len(<str>value), ~(<u32>OF_STR))
        return checksum_of_bytes((<str>value).encode("utf-8", "surrogatepass"), OF_STR)
    if kind is int:
        return scattered(PyLong_AsUnsignedLongLongMask(value) + OF_INT)
    if value is None:
        return 0
    if kind is bool:
        return OF_TRUE if value else OF_FALSE
    if kind is bytes:
        return checksum_of_bytes(<bytes>value, OF_BYTES)
    if kind is float:
        return checksum_of_bytes(pack_struct("<d", value), OF_FLOAT)
    if kind is not list and kind is not dict:
        return OF_OTHER
    if depth == 0:
        return TOO_DEEP
    # A sum, so that the order of the items does not count.
    if kind is list:
        total = OF_LIST
        for item in <list>value:
            first = nested_checksum(item, depth - 1)
            if first == TOO_DEEP:
                return TOO_DEEP
            mixed = scattered(first + 1)
            total += mixed * mixed >> 16
    else:
        total = OF_DICT
        for key, item in (<dict>value).items():
            first = nested_checksum(key, depth - 1)
            second = nested_checksum(item, depth - 1)
            if first == TOO_DEEP or second == TOO_DEEP:
                return TOO_DEEP
            mixed = scattered((<unsigned long long>first << 32 | <unsigned long long>second) + 1)
            total += mixed * mixed >> 16
    return <u32>total


cpdef object checksum_of(object value):
    """Return the checksum of a value."""
    cdef long long found = nested_checksum(value, PLAIN_DEPTH)
    return OF_OTHER if found == TOO_DEEP else found
