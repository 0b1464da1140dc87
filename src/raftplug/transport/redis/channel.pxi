"""The compiled socket I/O of `RedisStreams`, which alone uses it: a part of `_core.pyx`."""

from cpython.bytearray cimport PyByteArray_AS_STRING, PyByteArray_Resize
from libc.math cimport ceil

cdef extern from *:
    """
    #ifndef _WIN32
    #include <poll.h>
    #include <sys/socket.h>
    #include <sys/types.h>
    #ifndef MSG_NOSIGNAL
    #define MSG_NOSIGNAL 0
    #endif
    static Py_ssize_t raftplug_send(int fd, const void *data, size_t size) {
        return send(fd, data, size, MSG_DONTWAIT | MSG_NOSIGNAL);
    }
    static Py_ssize_t raftplug_receive(int fd, void *data, size_t size) { return recv(fd, data, size, MSG_DONTWAIT); }
    static int raftplug_poll(int reader, int writer, int waker, int timeout_ms) {
        struct pollfd found[3] = {{reader, POLLIN, 0}, {writer, 0, 0}, {waker, POLLIN, 0}};
        if (poll(found, 3, timeout_ms) <= 0) return 0;
        return (found[0].revents ? 1 : 0) | (found[1].revents ? 2 : 0) | (found[2].revents ? 4 : 0);
    }
    static int raftplug_wait_for_wake(int waker, int timeout_us) {
    #ifdef __linux__
        struct pollfd found = {waker, POLLIN, 0};
        struct timespec time = {0, 1000L * timeout_us};
        return ppoll(&found, 1, &time, NULL) > 0;
    #else
        return 0;
    #endif
    }
    #else
    static Py_ssize_t raftplug_send(int fd, const void *data, size_t size) { return -1; }
    static Py_ssize_t raftplug_receive(int fd, void *data, size_t size) { return -1; }
    static int raftplug_poll(int reader, int writer, int waker, int timeout_ms) { return 2; }
    static int raftplug_wait_for_wake(int waker, int timeout_us) { return 0; }
    #endif
    """
    Py_ssize_t send_now "raftplug_send"(int fd, const void *data, size_t size) nogil
    Py_ssize_t receive_now "raftplug_receive"(int fd, void *data, size_t size) nogil
    int wait_for "raftplug_poll"(int reader, int writer, int waker, int timeout_ms) nogil
    int wait_for_wake "raftplug_wait_for_wake"(int waker, int timeout_us) nogil

cdef enum:
    CHANNEL_BYTES = 65536

cdef Py_ssize_t COMMAND_BYTES, SMALL_BYTES
from raftplug._base.constants import COMMAND_BYTES, SMALL_BYTES


cdef inline Py_ssize_t resp_number(const u8 **at, const u8 *end, u8 mark) noexcept nogil:
    """Read a line of a reply that consists of a mark and a length; -1 if it is another one."""
    cdef const u8 *p = at[0]
    cdef Py_ssize_t number = 0
    if end - p < 4 or p[0] != mark or not 48 <= p[1] <= 57:
        return -1
    p += 1
    while p < end and 48 <= p[0] <= 57 and number < CHANNEL_BYTES:
        number = 10 * number + p[0] - 48
        p += 1
    if end - p < 2 or p[0] != 13 or p[1] != 10:
        return -1
    at[0] = p + 2
    return number


cdef inline const u8 *resp_text(const u8 **at, const u8 *end, Py_ssize_t *length) noexcept nogil:
    """Read a string of a reply; NULL if it is another part, or not all of it is here."""
    cdef const u8 *text
    length[0] = resp_number(at, end, 36)  # $
    text = at[0]
    if length[0] < 0 or end - text < length[0] + 2:
        return NULL
    at[0] = text + length[0] + 2
    return text


def take_sent(list replies not None, expected, sent):
    """Match the first replies, as far as they answer commands of kinds up to `sent`, and are no errors."""
    cdef Py_ssize_t count = 0
    cdef Py_ssize_t size = 0
    while count < len(replies) and (type(replies[count]) is bytes or type(replies[count]) is int) and expected:
        command = expected[0]
        if (<tuple?>command)[0] > sent:
            break
        size += (<tuple>command)[2]
        expected.popleft()
        count += 1
    return count, size


cpdef pack_command(bytearray out, bytes head, bytes last):
    """Append a command to `out`: its beginning, and its last word, which is not packed."""
    cdef Py_ssize_t at = len(out)
    cdef Py_ssize_t length = PyBytes_GET_SIZE(last)
    cdef Py_ssize_t left = length
    cdef Py_ssize_t start = PyBytes_GET_SIZE(head)
    cdef Py_ssize_t digits = 1
    cdef char *p
    while left > 9:
        left //= 10
        digits += 1
    PyByteArray_Resize(out, at + start + digits + length + 5)
    p = PyByteArray_AS_STRING(out) + at
    memcpy(p, PyBytes_AS_STRING(head), start)
    p += start
    p[0] = 36  # $
    left = length
    for at in range(digits, 0, -1):
        p[at] = <char>(48 + left % 10)
        left //= 10
    p += digits + 1
    p[0], p[1] = 13, 10
    memcpy(p + 2, PyBytes_AS_STRING(last), length)
    p += length + 2
    p[0], p[1] = 13, 10


@cython.final
cdef class Channel:
    """Sends frames to a Redis, and waits for an XREAD, over two plain sockets: the usual case of `RedisStreams`.

    Args:
        writer, reader, signal: file descriptors: of the connection for frames, of that for the XREAD, and of a socket
            that ends a `wait`.
        waker: makes that socket readable.
        out: the commands to send.
        words: the XREAD without the id after which it reads.
        cursor: that id.
        targets: by the id of a process, what has the `key` and the packed beginning, `small`, of a command for it.
        expected: gets kind, key and size for the reply to each command.
        kind: of the reply to a frame.
        room: how many bytes may wait for replies.
        until: when the owner has something else to do; seconds of `clock`.
        clock: monotonic time.
        depth: how many reads to keep under way, if `words` is a whole XREADGROUP; else 0.

    Attributes:
        packed: the size of the commands in `expected` that this object has added.
        received: bytes of the replies whose frames it took.
        until: as given.
        cursor: as given, then that of the last entry that arrived.
        asked: how many reads are under way.
        asked_at: when the last one was sent.
        unsent: the end of an XREAD that the socket did not take.
        rest: bytes that arrived, and are no usual reply.
    """

    cdef int writer, reader, signal
    cdef Waker waker
    cdef dict targets
    cdef object expected, kind, clock
    cdef Py_ssize_t room, depth
    cdef bytearray out
    cdef bytes words
    cdef readonly bytes cursor, unsent, rest
    cdef public Py_ssize_t asked
    cdef public double asked_at, until
    cdef readonly Py_ssize_t packed, received
    cdef u8[CHANNEL_BYTES] buffer

    def __cinit__(
        self, int writer, int reader, int signal, Waker waker not None, bytearray out not None, bytes words not None,
        bytes cursor not None, dict targets not None, expected, kind, Py_ssize_t room, double until, clock,
        Py_ssize_t depth=0,
    ):
        self.writer, self.reader, self.signal, self.waker = writer, reader, signal, waker
        self.out, self.words, self.cursor = out, words, cursor
        self.targets, self.expected, self.kind, self.room = targets, expected, kind, room
        self.until, self.clock, self.depth = until, clock, depth
        self.unsent = self.rest = b""

    def __reduce__(self):
        raise refusals.copied(self)

    cpdef bint send(self, id, bytes message) except -1:
        """Queue a frame for a process; return False if the owner must."""
        cdef Py_ssize_t size = PyBytes_GET_SIZE(message) + COMMAND_BYTES
        target = self.targets.get(id)
        if target is None or not self.expected or size > SMALL_BYTES + COMMAND_BYTES or self.packed + size > self.room:
            return False
        if not self.until:
            return False  # The owner has frames that are older.
        pack_command(self.out, target.small, message)
        self.expected.append((self.kind, target.key, size))
        self.packed += size
        return True

    cdef bint flush(self) except -1:
        """Send the commands of `out`.  Returns whether the socket took all of them."""
        cdef Py_ssize_t size = len(self.out)
        cdef Py_ssize_t sent
        if size:
            sent = send_now(self.writer, PyByteArray_AS_STRING(self.out), size)
            if sent != size:
                del self.out[:max(sent, 0)]
                return False
            self.out.clear()
        return True

    cpdef bint ask(self) except -1:
        """Send the commands of `out`; then the reads that are missing: the server handles the frames first.

        Returns: whether the sockets took all of it; if not, the owner takes over.
        """
        cdef Py_ssize_t size, sent
        cdef bytearray command
        cdef const char *text
        if not self.flush():
            return False
        if self.asked < max(self.depth, 1):
            command = bytearray()
            if self.depth:
                command += self.words * (self.depth - self.asked)
            else:
                pack_command(command, self.words, self.cursor)
            size, text = len(command), PyByteArray_AS_STRING(command)
            with nogil:  # Nothing of this turn waits for it, but threads with answers may run.
                sent = send_now(self.reader, text, size)
            self.asked, self.asked_at = max(self.depth, 1), self.clock()
            if sent != size:
                self.unsent = bytes(command[max(sent, 0):])
                return False
        return True

    cdef double left_s(self) except? -1:
        """Seconds until the owner has something else to do."""
        return self.until - <double>self.clock()

    cdef int wait_for_wake(self, double timeout_s, list frames) except -1:
        """Ask for frames, but wait for `wake` only, less than a second.

        Returns: as `wait`.
        """
        cdef int found
        cdef int timeout_us = <int>(1e6 * min(max(timeout_s, 0), 0.999999))
        if not self.ask():
            return 4
        if not self.waker.begin():
            timeout_us = 0
        with nogil:
            found = wait_for_wake(self.signal, timeout_us)
        if found:
            self.hear()
        # Late answers join the next proposals: else they would take a turn, and a round trip.
        return 2 | self.receive(frames) if self.waker.end() else 0

    cdef int hear(self) except -1:
        """Take the sign that ended a poll."""
        receive_now(self.signal, self.buffer, CHANNEL_BYTES)
        self.waker.nudged = False
        return 0

    cpdef int wait(self, double timeout_s, list frames) except -1:
        """Send what is to be sent; then wait for frames, or for `wake`.

        Args:
            timeout_s: seconds.
            frames: those that arrive are appended to it.

        Returns: 1 if frames arrived, plus 2 if `wake` was called, plus 4 if something else happened: then the owner
            takes over, with `asked`, `unsent` and `rest`.
        """
        cdef int found
        cdef int result = 0
        cdef int timeout_ms = <int>ceil(1e3 * min(max(timeout_s, 0), 1e3))
        if not self.ask():
            return 4
        if not self.waker.begin():
            timeout_ms = 0
        with nogil:
            found = wait_for(self.reader, self.writer, self.signal, timeout_ms)
        if found & 4:
            self.hear()
        if self.waker.end():
            result = 2
        if found & 2:
            return result | 4
        if found & 1:
            result |= self.receive(frames) or 4
        return result

    cdef int receive(self, list frames) except -1:
        """Take the frames that are here; return as `wait`."""
        cdef Py_ssize_t size = receive_now(self.reader, self.buffer, CHANNEL_BYTES)
        cdef const u8 *at = self.buffer
        cdef Py_ssize_t taken = 0
        if size <= 0:
            return 0
        while taken < size and self.asked and self.parse(&at, self.buffer + size, frames):
            self.asked -= 1
            taken = at - self.buffer
        self.received += taken
        if taken < size:
            self.rest = PyBytes_FromStringAndSize(<const char *>at, size - taken)
            return 4
        return 1

    cdef bint parse(self, const u8 **at, const u8 *end, list frames) except -1:
        """Take the next reply if it consists of frames only, and all of it is here."""
        cdef const u8 *p = at[0]
        cdef const u8 *last = NULL
        cdef const u8 *text
        cdef Py_ssize_t count, length, last_length = 0
        cdef list found = []
        if p[0] == 37:  # %, a map, as RESP3 has it.
            if resp_number(&p, end, 37) != 1:
                return False
        elif resp_number(&p, end, 42) != 1 or resp_number(&p, end, 42) != 2:
            return False
        if resp_text(&p, end, &length) == NULL:
            return False
        count = resp_number(&p, end, 42)
        if count < 1:
            return False
        while count > 0:
            if resp_number(&p, end, 42) != 2:
                return False
            last = resp_text(&p, end, &last_length)
            if last == NULL or resp_number(&p, end, 42) != 2:
                return False
            text = resp_text(&p, end, &length)
            if text == NULL or length != 1 or text[0] != 102:  # f
                return False
            text = resp_text(&p, end, &length)
            if text == NULL:
                return False
            found.append(PyBytes_FromStringAndSize(<const char *>text, length))
            count -= 1
        at[0] = p
        self.cursor = PyBytes_FromStringAndSize(<const char *>last, last_length)
        frames += found
        return True
