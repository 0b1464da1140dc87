"""The frames of a node, and their way through a Redis: a part of `_core.pyx`.

`frames.py` has the docstrings of the functions, and the same functions for the Python core.  `Receiver` and `Channel`
do the usual work of `NodeLoop` and `RedisStreams`; the Python core leaves all of it to their own methods.
"""

# The frames: the docstrings are in frames.py.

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


def take_sent(list replies not None, expected, sent):
    """Match the first replies, as far as they answer commands of the kind `sent`, and are no errors."""
    cdef Py_ssize_t count = 0
    cdef Py_ssize_t size = 0
    while count < len(replies) and type(replies[count]) is bytes and expected:
        command = expected[0]
        if (<tuple?>command)[0] != sent:
            break
        size += (<tuple>command)[2]
        expected.popleft()
        count += 1
    return count, size


def split_frame(bytes data not None, Py_ssize_t end, read_id, item):
    """Return the fields of a frame: cluster id, directory id, boot, nonce, sequence, sender, receiver and items."""
    cdef const u8 *p = <const u8 *>PyBytes_AS_STRING(data)
    cdef u64 boot, nonce, sequence
    cdef Py_ssize_t middle, at, start
    cdef list items = []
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
    while at < end:
        start = at + ITEM_BYTES
        if start > end:
            raise MalformedMessage("a frame that ends within an item")
        if load32(p + at + 9) > <u64>(end - start) or load64(p + at) > <u64>LARGEST:
            raise MalformedMessage("a frame whose item is out of bounds")
        body = PyBytes_FromStringAndSize(<char *>p + start, load32(p + at + 9))
        items.append(PyObject_CallOneArg(item, (load64(p + at), p[at + 8], body)))
        at = start + <Py_ssize_t>load32(p + at + 9)
    return (
        PyBytes_FromStringAndSize(<char *>p + 4, 16), PyBytes_FromStringAndSize(<char *>p + 20, 16),
        boot, nonce, sequence, source, target, items,
    )


@cython.final
cdef class KnownSender:
    """A process whose frames are accepted: see `Receiver`."""

    cdef bytes head, ids
    cdef object source, nonce, directory_id
    cdef list traffic
    cdef u64 sequence


@cython.final
cdef class Receiver:
    """Accepts the usual frames of a node's peers: the next one of a known process, with one item.

    All other frames are left to `NodeLoop.receive`, which judges the sender.

    Args:
        peers: its `heard` gets the time.  The loop takes the frames of a node in `lost`.
        ahead: how far a frame's sequence number may be above that of the one before.
        is_signed: whether a frame has a valid MAC; None if frames have none.
    """

    cdef object peers, is_signed
    cdef u64 ahead
    cdef list senders

    def __cinit__(self, peers, ahead, is_signed):
        self.peers, self.ahead, self.is_signed = peers, ahead, is_signed
        self.senders = []

    def __reduce__(self):
        raise refusals.copied(self)

    def add(self, bytes data not None, Py_ssize_t ids, fields, list traffic not None):
        """Accept the next frames of a process.

        Args:
            data: its last frame, which was accepted.
            ids: the length of the ids of sender and receiver in it.
            fields: source, nonce and directory id.
            traffic: the number of frames and bytes that have arrived, to be counted.
        """
        cdef KnownSender sender = KnownSender.__new__(KnownSender)
        if not 0 < ids < 1024 or PyBytes_GET_SIZE(data) < FRAME_BYTES + ids:
            raise MalformedMessage("a frame that ends within an id")
        sender.head, sender.ids = data[:FRAME_BYTES - 8], data[FRAME_BYTES:FRAME_BYTES + ids]
        sender.source, sender.nonce, sender.directory_id = fields
        sender.traffic = traffic
        sender.sequence = load64(<const u8 *>PyBytes_AS_STRING(data) + FRAME_BYTES - 8)
        self.senders.append(sender)

    def remove(self, source):
        """Accept no frames of a process here any more; return the sequence number of the last one, or None."""
        cdef KnownSender sender
        cdef Py_ssize_t i
        for i in range(len(self.senders)):
            sender = self.senders[i]
            if sender.source == source:
                del self.senders[i]
                return sender.sequence
        return None

    def accept(self, bytes data not None, now):
        """Source, nonce, group, kind, body and directory id of a usual frame; None for all others."""
        cdef const u8 *p = <const u8 *>PyBytes_AS_STRING(data)
        cdef Py_ssize_t at, size = PyBytes_GET_SIZE(data) - 16
        cdef KnownSender sender = self.find(data)
        if sender is None:
            return None
        self.count(sender, data, now)
        at = FRAME_BYTES + PyBytes_GET_SIZE(sender.ids)
        body = PyBytes_FromStringAndSize(<const char *>p + at + ITEM_BYTES, size - at - ITEM_BYTES)
        return sender.source, sender.nonce, load64(p + at), p[at + 8], body, sender.directory_id

    cdef KnownSender find(self, bytes data):
        """The sender of a usual frame; None for all others."""
        cdef const u8 *p = <const u8 *>PyBytes_AS_STRING(data)
        cdef Py_ssize_t size = PyBytes_GET_SIZE(data) - 16
        cdef Py_ssize_t at
        cdef u64 sequence
        cdef KnownSender sender
        cdef object each
        if size < FRAME_BYTES + ITEM_BYTES:
            return None
        for each in self.senders:
            sender = <KnownSender>each
            at = FRAME_BYTES + PyBytes_GET_SIZE(sender.ids)
            if (
                size < at + ITEM_BYTES
                or memcmp(p, PyBytes_AS_STRING(sender.head), FRAME_BYTES - 8)
                or memcmp(p + FRAME_BYTES, PyBytes_AS_STRING(sender.ids), at - FRAME_BYTES)
            ):
                continue
            sequence = load64(p + FRAME_BYTES - 8)
            if not sender.sequence < sequence <= sender.sequence + self.ahead or load64(p + at) > <u64>LARGEST:
                return None
            if DISPLACED <= p[at + 8] <= RENEW or load32(p + at + 9) != <u64>(size - at - ITEM_BYTES):
                return None  # Some of these are accepted from other incarnations, too; or there are more items.
            if sender.source in self.peers.lost:
                return None
            if p[at + 8] == NODE_HEARTBEAT and (size > at + ITEM_BYTES or sender.source not in self.peers.heard):
                return None
            if load64(p + size) | load64(p + size + 8) if self.is_signed is None else not self.is_signed(data):
                return None
            return sender
        return None

    cdef int count(self, KnownSender sender, bytes data, now) except -1:
        """Count a frame as accepted."""
        sender.sequence = load64(<const u8 *>PyBytes_AS_STRING(data) + FRAME_BYTES - 8)
        heard = self.peers.heard
        if sender.source in heard:
            heard[sender.source] = now
        sender.traffic[0] += 1
        sender.traffic[1] += PyBytes_GET_SIZE(data)
        return 0


# The traffic with a Redis.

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
from raftplug.constants import COMMAND_BYTES, SMALL_BYTES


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

    Attributes:
        packed: the size of the commands in `expected` that this object has added.
        until: as given.
        cursor: as given, then that of the last entry that arrived.
        asked: whether an XREAD is under way.
        asked_at: since when.
        unsent: the end of an XREAD that the socket did not take.
        rest: bytes that arrived, and are no usual reply.
    """

    cdef int writer, reader, signal
    cdef Waker waker
    cdef dict targets
    cdef object expected, kind, clock
    cdef Py_ssize_t room
    cdef bytearray out
    cdef bytes words
    cdef readonly bytes cursor, unsent, rest
    cdef public bint asked
    cdef public double asked_at, until
    cdef readonly Py_ssize_t packed
    cdef u8[CHANNEL_BYTES] buffer

    def __cinit__(
        self, int writer, int reader, int signal, Waker waker not None, bytearray out not None, bytes words not None,
        bytes cursor not None, dict targets not None, expected, kind, Py_ssize_t room, double until, clock,
    ):
        self.writer, self.reader, self.signal, self.waker = writer, reader, signal, waker
        self.out, self.words, self.cursor = out, words, cursor
        self.targets, self.expected, self.kind, self.room = targets, expected, kind, room
        self.until, self.clock = until, clock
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
        """Send the commands of `out`; then an XREAD, unless one is under way: the server handles the frames first.

        Returns: whether the sockets took all of it; if not, the owner takes over.
        """
        cdef Py_ssize_t size, sent
        cdef bytearray command
        cdef const char *text
        if not self.flush():
            return False
        if not self.asked:
            command = bytearray()
            pack_command(command, self.words, self.cursor)
            size, text = len(command), PyByteArray_AS_STRING(command)
            with nogil:  # Nothing of this turn waits for it, but threads with answers may run.
                sent = send_now(self.reader, text, size)
            self.asked, self.asked_at = True, self.clock()
            if sent != size:
                self.unsent = bytes(command[max(sent, 0):])
                return False
        return True

    def wait_for_wake(self, double timeout_s):
        """Ask for frames, but wait for `wake` only, less than a second.

        Returns: 2 if it was called, 4 as `wait`, else 0.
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
        return 2 if self.waker.end() else 0

    cdef void nap(self) noexcept:
        """Let other threads of this process run for a moment."""
        with nogil:
            wait_for_wake(self.signal, 20)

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
        if size <= 0:
            return 0
        if not self.parse(self.buffer, self.buffer + size, frames):
            self.rest = PyBytes_FromStringAndSize(<char *>self.buffer, size)
            return 4
        self.asked = False
        return 1

    cdef bint parse(self, const u8 *p, const u8 *end, list frames) except -1:
        """Take the reply to an XREAD if it consists of frames only, and all of it is here."""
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
        if p != end:
            return False
        self.cursor = PyBytes_FromStringAndSize(<const char *>last, last_length)
        frames += found
        return True
