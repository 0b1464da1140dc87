"""`Log`, the entries of one replica in memory: a part of `_core.pyx`.

This file stores the log.  The rules that replicate it (`Raft._replicate`, `Raft._on_append`) are in `raft.py`, and
`entry.pxi` has the bytes of an entry.  `log.py` is the counterpart, and documents the exceptions of each method.

The entries lie one after the other in one buffer, as they are sent.  So a range of them is replicated with one copy,
and an entry gets a Python object only when a caller reads its payload.  A second array says where each entry begins::

                   compacted       base_index + 1    ...    last_index     free
    memory       |...............|----------------|-------|--------------|.........|
                 ^ origin        ^                ^       ^              ^ used    ^ memory_size
    starts       |...............| slot `head`    |  ...  | its slot     | end slot

`starts` holds *positions*, which count the bytes since the last reset, modulo 2^40.  `memory[0]` has the position
`origin`.  So compaction can move the entries to the front of the buffer without rewriting their positions.

Many methods come in pairs.  Python calls `append`, which checks the types of its arguments; compiled code calls
`_append`, which takes C integers.
"""

cdef enum:
    LOG_POSITION_BYTES = 5  # Not 8, since each entry has one.  That limits a log in memory to 1 TiB.
    LOG_INITIAL_SLOTS = 16
    LOG_MIN_BYTES = 1024  # The smallest buffer that is allocated.
    LOG_LARGE_BYTES = 32 << 20  # A larger buffer keeps less spare room.
    LOG_KEPT_SLOTS = 64  # Arrays up to these two sizes are never shrunk.
    LOG_KEPT_BYTES = 4096
    LOG_KIND_MASK = 7  # Selects the element of `last_of_kind`.

cdef u64 LARGEST_POSITION = (1ULL << 8 * LOG_POSITION_BYTES) - 1


@cython.final
cdef class Log:
    """The entries of one replica that are not yet compacted away, base_index + 1 to last_index."""

    cdef readonly long long base_index, base_term, base_checksum, last_index, last_term
    cdef u32 last_checksum
    cdef ChecksumCache checksum_cache

    cdef u8 *memory
    cdef size_t memory_size, used  # In bytes.
    cdef u64 origin
    cdef u8 *starts
    cdef size_t starts_size, head  # In slots.

    # No entry of a kind has an index above last_of_kind[kind & LOG_KIND_MASK].  The rules search all new entries for
    # rare kinds, such as a configuration, and this bound usually ends the search at once.
    cdef long long[LOG_KIND_MASK + 1] last_of_kind

    # The last slice, of the entries in [cached_lo, cached_hi): each follower and the disk usually get the same one.
    cdef bytes cached_slice
    cdef long long cached_lo, cached_hi

    def __cinit__(self):
        """Make an empty log.  Cython has set all fields to 0 or None."""
        self.resize_starts(LOG_INITIAL_SLOTS)
        self.set_start(0, 0)

    def __init__(self, base_index=0, base_term=0, base_checksum=0):
        self.reset(base_index, base_term, base_checksum)

    def __dealloc__(self):
        PyMem_RawFree(self.memory)
        PyMem_RawFree(self.starts)

    cpdef reset(self, index, term, checksum):
        """Drop all entries: an empty log that follows entry `index`, of term `term` and chain value `checksum`."""
        cdef long long new_index = whole("index", index)
        cdef long long new_term = whole("term", term)
        cdef long long new_checksum = whole("check", checksum)
        if new_index > LARGEST_INDEX:
            raise refusals.base_index_too_large(new_index)
        if new_checksum >= 1LL << 32:
            raise refusals.base_checksum_too_large(new_checksum)
        self.base_index = self.last_index = new_index
        self.base_term = self.last_term = new_term
        self.base_checksum = new_checksum
        self.last_checksum = <u32>new_checksum
        PyMem_RawFree(self.memory)
        self.memory = NULL
        self.memory_size = 0
        self.used = 0
        self.origin = 0
        self.head = 0
        self.cached_slice = None
        memset(self.last_of_kind, 0, sizeof(self.last_of_kind))
        self.set_start(0, 0)
        self.resize_starts(LOG_INITIAL_SLOTS)  # Last, so that the log is valid if this raises.

    def __len__(self):
        return self.last_index - self.base_index

    def __repr__(self):
        return refusals.describe(self, ("base_index", "base_term", "base_checksum", "last_index", "last_term"))

    def __reduce__(self):
        raise refusals.copied(self)

    # ----------------------------------------------------------------- memory

    cdef inline size_t slot(self, long long index) noexcept nogil:
        """Return the slot of `starts` for an index in (base_index, last_index + 1]."""
        return self.head + <size_t>(index - self.base_index - 1)

    cdef inline u64 start(self, size_t slot) noexcept nogil:
        """Return the position in a slot."""
        cdef const u8 *p = self.starts + slot * LOG_POSITION_BYTES
        return load32(p) | <u64>p[4] << 32

    cdef inline void set_start(self, size_t slot, u64 position) noexcept nogil:
        cdef u8 *p = self.starts + slot * LOG_POSITION_BYTES
        store32(p, <u32>position)
        p[4] = <u8>(position >> 32)

    cdef inline size_t offset(self, size_t slot) noexcept nogil:
        """Return where in `memory` the entry of a slot begins."""
        return <size_t>((self.start(slot) - self.origin) & LARGEST_POSITION)

    cdef inline u8 *address(self, long long index) noexcept nogil:
        """Return the address of entry `index`, which the log must hold.  It is valid until the log changes."""
        return self.memory + self.offset(self.slot(index))

    cdef inline int reserve(self, size_t entries, size_t size) except -1:
        """Make room for so many more entries and bytes.  Growth is geometric, so appending takes O(1) on average."""
        cdef size_t needed_slots = self.slot(self.last_index + 1) + 1 + entries
        cdef size_t needed_bytes = self.used + size
        cdef size_t growth
        if needed_slots > self.starts_size:
            self.resize_starts(max(needed_slots, self.starts_size + self.starts_size // 2))
        if needed_bytes > self.memory_size:
            if needed_bytes > LARGEST_POSITION:
                raise MemoryError()
            # A large buffer grows in smaller steps.  The allocator remaps it without a copy, so steps are cheap, and
            # its spare room counts towards the process's memory limit.
            growth = self.memory_size // 8 if self.memory_size > LOG_LARGE_BYTES else self.memory_size // 2
            self.resize_memory(max(needed_bytes, self.memory_size + growth, <size_t>LOG_MIN_BYTES))
        return 0

    cdef int resize_starts(self, size_t slots) except -1:
        cdef void *resized = PyMem_RawRealloc(self.starts, slots * LOG_POSITION_BYTES)
        if resized == NULL:
            raise MemoryError()
        self.starts = <u8 *>resized
        self.starts_size = slots
        return 0

    cdef int resize_memory(self, size_t size) except -1:
        cdef void *resized = PyMem_RawRealloc(self.memory, size)
        if resized == NULL:
            raise MemoryError()
        self.memory = <u8 *>resized
        self.memory_size = size
        return 0

    # ---------------------------------------------------------------- writing

    cpdef long long append(self, term, kind, bytes payload) except -1:
        """Append an entry as the leader, and return its index."""
        if payload is None:
            raise refusals.not_bytes("payload", payload)
        return self._append(whole("term", term), whole("kind", kind), payload)

    cdef long long _append(self, long long term, long long kind, bytes payload) except -1:
        cdef size_t length = PyBytes_GET_SIZE(payload)
        cdef u8 *p
        if not 0 <= kind < 256:
            raise refusals.kind_too_large(whole("kind", kind))
        if term < self.last_term:
            raise refusals.term_goes_back(term, self.last_term)
        if length >= 1ULL << 32:
            raise refusals.payload_too_long(length)
        if self.last_index == LARGEST_INDEX:
            raise refusals.log_full()
        self.reserve(1, HEADER_BYTES + length)

        p = self.memory + self.used
        store64(p + ENTRY_INDEX_AT, <u64>self.last_index + 1)
        store64(p + ENTRY_TERM_AT, <u64>term)
        p[ENTRY_KIND_AT] = <u8>kind
        store32(p + ENTRY_LENGTH_AT, <u32>length)
        memcpy(p + HEADER_BYTES, PyBytes_AS_STRING(payload), length)
        self.last_checksum = entry_checksum(p, <u32>length, self.last_checksum, &self.checksum_cache)
        store32(p + ENTRY_CHECKSUM_AT, self.last_checksum)

        self.used += HEADER_BYTES + length
        self.last_index += 1
        self.last_term = term
        self.last_of_kind[kind & LOG_KIND_MASK] = self.last_index
        self.set_start(self.slot(self.last_index + 1), self.origin + self.used)
        return self.last_index

    cpdef (long long, long long) check_block(self, bytes block, prev_index, max_term) except *:
        """Validate a received block, whose entries follow the log's entry `prev_index`, and change nothing.

        Return the first index that the log lacks or has with another term (0 if there is none), and the block's last.
        """
        if block is None:
            raise refusals.not_bytes("block", block)
        return self._check_block(block, whole("prev_index", prev_index), whole("max_term", max_term))

    cdef (long long, long long) _check_block(self, bytes block, long long prev_index, long long max_term) except *:
        if not self.base_index <= prev_index <= self.last_index:
            raise refusals.outside("prev_index", prev_index, self.base_index, self.last_index)
        cdef const u8 *p = <const u8 *>PyBytes_AS_STRING(block)
        cdef Py_ssize_t size = PyBytes_GET_SIZE(block)
        cdef Py_ssize_t position = 0
        cdef u64 index = <u64>prev_index
        cdef u64 first_new = 0
        cdef u32 checksum = <u32>self._checksum_at(prev_index)
        cdef EntryHeader header
        header.term = <u64>self._term_at(prev_index)
        if not size:
            raise refusals.empty_block()
        while position < size:
            index += 1
            read_entry(p, size, position, index, header.term, <u64>max_term, &header)
            if entry_checksum(p + position, header.length, checksum, &self.checksum_cache) != header.checksum:
                raise refusals.wrong_check(index)
            # Go on from the stated checksum, not from the equal computed one.  Then the processor can begin the next
            # entry before it has finished this one.
            checksum = header.checksum
            if not first_new:
                if index > <u64>self.last_index or self._term_at(<long long>index) != <long long>header.term:
                    first_new = index
                elif self._checksum_at(<long long>index) != checksum:  # Log Matching forbids this.
                    raise refusals.other_content(index, header.term)
            position = header.end
        return <long long>first_new, <long long>index

    cpdef extend(self, bytes block, first):
        """Append the entries from index `first` on of a block that `check_block` has accepted."""
        if block is None:
            raise refusals.not_bytes("block", block)
        self._extend(block, whole("first", first))

    cdef int _extend(self, bytes block, long long first) except -1:
        if first != self.last_index + 1:
            raise refusals.not_next(first, self.last_index)
        cdef const u8 *p = <const u8 *>PyBytes_AS_STRING(block)
        cdef Py_ssize_t size = PyBytes_GET_SIZE(block)
        if size < HEADER_BYTES:
            raise refusals.not_in_block(first)
        cdef u64 index = load64(p + ENTRY_INDEX_AT)
        cdef Py_ssize_t position = 0
        cdef EntryHeader header
        while index < <u64>first and position < size:  # Skip the entries that the log has.
            read_entry(p, size, position, index, 0, <u64>LARGEST, &header)
            position = header.end
            index += 1
        if index != <u64>first or position == size:
            raise refusals.not_in_block(first)
        self.append_rest(p, size, position)
        if position == 0:  # The follower will now ask for just these entries, to write them to its disk.
            self.cached_slice = block
            self.cached_lo = first
            self.cached_hi = self.last_index + 1
        return 0

    cpdef restore(self, bytes block):
        """Append a block from storage at the start; entries that the log has, or has compacted, are skipped."""
        if block is None:
            raise refusals.not_bytes("block", block)
        cdef const u8 *p = <const u8 *>PyBytes_AS_STRING(block)
        cdef Py_ssize_t size = PyBytes_GET_SIZE(block)
        cdef u64 last = <u64>self.last_index
        cdef u64 base = <u64>self.base_index
        cdef u64 index = load64(p + ENTRY_INDEX_AT) if size >= HEADER_BYTES else last + 1
        cdef Py_ssize_t position = 0
        cdef Py_ssize_t first_new_at = 0
        cdef long long previous
        cdef EntryHeader header
        if not size:
            return
        if index == 0 or index > last + 1:
            raise refusals.gap(index, last)
        # If the block begins in the compacted part, the chain value before it is unknown (-1).  Then the chain is
        # verified from the second entry on, and ties the block to the log where it reaches the base.
        previous = self._checksum_at(<long long>(index - 1))
        header.term = <u64>max(self._term_at(<long long>(index - 1)), 0)
        while position < size:
            read_entry(p, size, position, index, header.term, <u64>LARGEST, &header)
            if (
                previous >= 0
                and entry_checksum(p + position, header.length, <u32>previous, &self.checksum_cache) != header.checksum
            ):
                raise refusals.wrong_check(index)
            if index == base and not self.has_entry(<long long>index, &header):
                raise refusals.base_differs(index)
            if base < index <= last and not self.has_entry(<long long>index, &header):
                raise refusals.other_content(index, header.term)
            previous = header.checksum
            position = header.end
            if index <= last:
                first_new_at = position
            index += 1
        self.append_rest(p, size, first_new_at)

    cdef bint has_entry(self, long long index, const EntryHeader *header) noexcept nogil:
        """Return whether the log's entry `index`, which may be its base, has this term and chain value."""
        return header.checksum == <u32>self._checksum_at(index) and header.term == <u64>self._term_at(index)

    cdef int append_rest(self, const u8 *block, Py_ssize_t size, Py_ssize_t begin) except -1:
        """Append a block's entries from its byte `begin` on.  The log has the same entries as before if this raises."""
        cdef u64 index = <u64>self.last_index
        cdef Py_ssize_t position = begin
        cdef EntryHeader header
        cdef size_t slot
        cdef u64 old_end
        if begin == size:
            return 0
        self.reserve(1, <size_t>(size - begin))
        slot = self.slot(self.last_index + 1)
        old_end = self.origin + self.used
        header.term = <u64>self.last_term
        header.checksum = self.last_checksum
        # An error in this loop does no harm: nothing reads the new slots until `last_index` moves, and `last_of_kind`
        # is only an upper bound.
        while position < size:
            index += 1
            read_entry(block, size, position, index, header.term, <u64>LARGEST, &header)
            self.last_of_kind[block[position + ENTRY_KIND_AT] & LOG_KIND_MASK] = <long long>index
            position = header.end
            slot += 1
            if slot == self.starts_size:
                self.resize_starts(self.starts_size + self.starts_size // 2)
            self.set_start(slot, old_end + <u64>(position - begin))
        memcpy(self.memory + self.used, block + begin, <size_t>(size - begin))
        self.used += <size_t>(size - begin)
        self.last_index = <long long>index
        self.last_term = <long long>header.term
        self.last_checksum = header.checksum
        return 0

    # ------------------------------------------------------ reading one entry

    cpdef long long term_at(self, index) except? -1:
        """The term of entry `index`, also of the base; -1 if it is compacted away or beyond the end."""
        return self._term_at(index_argument("index", index))

    cdef inline long long _term_at(self, long long index) noexcept nogil:
        if self.base_index < index < self.last_index:
            return <long long>load64(self.address(index) + ENTRY_TERM_AT)
        if index == self.last_index:
            return self.last_term
        return self.base_term if index == self.base_index else -1

    cpdef long long checksum_at(self, index) except? -1:
        """The chain value of entry `index`, also of the base; -1 if it is compacted away or beyond the end."""
        return self._checksum_at(index_argument("index", index))

    cdef inline long long _checksum_at(self, long long index) noexcept nogil:
        if self.base_index < index < self.last_index:
            return load32(self.address(index) + ENTRY_CHECKSUM_AT)
        if index == self.last_index:
            return self.last_checksum
        return self.base_checksum if index == self.base_index else -1

    cpdef int kind_at(self, index) except -1:
        """The kind of entry `index`."""
        return self.checked_address(index)[ENTRY_KIND_AT]

    cpdef bytes payload_at(self, index):
        """The payload of entry `index`."""
        return copy_payload(self.checked_address(index))

    cdef u8 *checked_address(self, object index) except NULL:
        """Return the address of entry `index`, or raise IndexError."""
        cdef long long wanted = index_argument("index", index)
        if not self.base_index < wanted <= self.last_index:
            raise refusals.no_entry(index, self.base_index, self.last_index)
        return self.address(wanted)

    # -------------------------------------------------------- reading a range

    cdef int check_range(self, object lo, object hi) except -1:
        """Raise IndexError unless the log holds entries lo to hi - 1.  The error shows the numbers, however large."""
        cdef long long first = index_argument("lo", lo)
        cdef long long end = index_argument("hi", hi)
        if not self.base_index < first <= end or end > self.last_index + 1:
            raise refusals.no_entries(lo, hi, self.base_index, self.last_index)
        return 0

    cdef inline int _check_range(self, long long lo, long long hi) except -1:
        if not self.base_index < lo <= hi or hi > self.last_index + 1:
            raise refusals.no_entries(lo, hi, self.base_index, self.last_index)
        return 0

    cpdef bytes slice(self, lo, hi):
        """Entries lo to hi - 1 as a block."""
        self.check_range(lo, hi)
        return self._slice(index_argument("lo", lo), index_argument("hi", hi))

    cdef bytes _slice(self, long long lo, long long hi):
        cdef size_t begin, end
        self._check_range(lo, hi)
        if lo == hi:
            return b""
        if self.cached_slice is None or lo != self.cached_lo or hi != self.cached_hi:
            begin = self.offset(self.slot(lo))
            end = self.offset(self.slot(hi))
            self.cached_slice = PyBytes_FromStringAndSize(<char *>self.memory + begin, <Py_ssize_t>(end - begin))
            self.cached_lo = lo
            self.cached_hi = hi
        return self.cached_slice

    cpdef long long fit(self, lo, max_bytes) except -1:
        """The end (exclusive) of the longest run of entries from `lo` on that takes at most `max_bytes` as a block.

        The run has at least one entry, however large that is.
        """
        cdef long long limit = whole("max_bytes", max_bytes)
        cdef long long first = index_argument("lo", lo)
        if not self.base_index < first <= self.last_index:
            raise refusals.no_entry(lo, self.base_index, self.last_index)
        return self._fit(first, limit)

    cdef long long _fit(self, long long lo, long long max_bytes) except -1:
        cdef size_t first_slot, max_offset, low, high, middle
        if not self.base_index < lo <= self.last_index:
            raise refusals.no_entry(lo, self.base_index, self.last_index)
        first_slot = self.slot(lo)
        max_offset = self.offset(first_slot) + <size_t>max_bytes
        if self.used <= max_offset:
            return self.last_index + 1
        # A binary search.  The run may end at the slot `low`, and is too long if it ends at `high`.
        low = first_slot + 1
        high = self.slot(self.last_index + 1)
        while high - low > 1:
            middle = low + (high - low) // 2
            if self.offset(middle) > max_offset:
                high = middle
            else:
                low = middle
        return lo + <long long>(low - first_slot)

    cpdef long long bytes_between(self, lo, hi) except -1:
        """How many bytes entries lo to hi - 1 take as a block, in constant time."""
        self.check_range(lo, hi)
        return self._bytes_between(index_argument("lo", lo), index_argument("hi", hi))

    cdef inline long long _bytes_between(self, long long lo, long long hi) except -1:
        self._check_range(lo, hi)
        return <long long>(self.offset(self.slot(hi)) - self.offset(self.slot(lo)))

    cpdef list entries(self, lo, hi):
        """Kind, term and payload of entries lo to hi - 1."""
        cdef long long index, end
        cdef list found = []
        cdef u8 *p
        self.check_range(lo, hi)
        index = index_argument("lo", lo)
        end = index_argument("hi", hi)
        while index < end:
            # Making a tuple may start the garbage collector, and a finalizer could then change the log.
            self._check_range(index, end)
            p = self.address(index)
            found.append((p[ENTRY_KIND_AT], <long long>load64(p + ENTRY_TERM_AT), copy_payload(p)))
            index += 1
        return found

    cpdef long long find(self, kind, lo) except -1:
        """The first entry of `kind` from index `lo` on; 0 if there is none."""
        cdef long long wanted = whole("kind", kind)
        self.check_range(lo, self.last_index + 1)
        return self._find(wanted, index_argument("lo", lo))

    cdef long long _find(self, long long kind, long long lo) except -1:
        cdef long long index = lo
        self._check_range(lo, self.last_index + 1)
        while index <= self.last_of_kind[kind & LOG_KIND_MASK] and index <= self.last_index:
            if self.address(index)[ENTRY_KIND_AT] == kind:
                return index
            index += 1
        return 0

    # --------------------------------------------------------------- dropping

    cpdef truncate(self, index):
        """Drop entry `index` and all after it."""
        cdef long long first = whole("index", index)
        if first <= self.base_index:
            raise refusals.outside("index", first, self.base_index + 1, LARGEST)
        if first > self.last_index:
            return
        self.cached_slice = None
        self.last_term = self._term_at(first - 1)
        self.last_checksum = <u32>self._checksum_at(first - 1)
        self.used = self.offset(self.slot(first))
        self.last_index = first - 1

    cpdef compact(self, index):
        """Drop all entries up to `index`, which becomes the base; nothing happens if it is not above base_index."""
        cdef long long base = whole("index", index)
        if base <= self.base_index:
            return
        if base > self.last_index:
            raise refusals.outside("index", base, 0, self.last_index)
        self.cached_slice = None
        self.base_term = self._term_at(base)
        self.base_checksum = self._checksum_at(base)
        self.head = self.slot(base + 1)
        self.base_index = base
        self.reclaim_slots()
        self.reclaim_memory()

    # The two methods below move the live part of an array to its front, but only when the dead part is the larger one.
    # So compaction costs O(dropped entries), not O(log).  They shrink an array only if dead and live parts together
    # fill less than a quarter of it: a log that is compacted regularly will need as much again until the next time.

    cdef int reclaim_slots(self) except -1:
        cdef size_t dead = self.head
        cdef size_t live = <size_t>(self.last_index - self.base_index) + 1  # With the end slot.
        if dead < live:
            return 0
        memmove(self.starts, self.starts + dead * LOG_POSITION_BYTES, live * LOG_POSITION_BYTES)
        self.head = 0
        if self.starts_size > LOG_KEPT_SLOTS and self.starts_size > 4 * (dead + live):
            self.resize_starts(2 * (dead + live))
        return 0

    cdef int reclaim_memory(self) except -1:
        cdef size_t dead = self.offset(self.head)
        cdef size_t live = self.used - dead
        if dead <= live:
            return 0
        memmove(self.memory, self.memory + dead, live)
        self.origin += dead
        self.used = live
        if self.memory_size > 2 * LOG_LARGE_BYTES:  # That is too much to keep in reserve, however it was used.
            self.resize_memory(max(live, <size_t>LOG_LARGE_BYTES))
        elif self.memory_size > LOG_KEPT_BYTES and self.memory_size > 4 * (dead + live):
            self.resize_memory(max(2 * (dead + live), <size_t>LOG_MIN_BYTES))
        return 0
