"""The methods of `RedisStreams` that a node or client calls in every turn of its loop.

Each chooses between two paths.  The *fast path* is a compiled `Channel` (channel.pxi), which only sends and receives
frames.  The *slow path* is the Python code of `RedisStreams` (streams.py), which can do everything: connect, handle
errors, and do the periodic work, called housekeeping.  The Python core has no `Channel`, so it always takes the latter.

The file is compiled in Cython's pure-Python mode, so no interpreted code runs between a compiled turn and its sockets.
"""

from typing import Any

from raftplug.core import _cy as cython
from raftplug.core import error_texts as refusals

if not cython.compiled:
    # Placeholders for the names that channel.pxi defines.  Without a channel, no code that uses them runs.
    from typing import Any as Channel

    CHANNEL_WOKEN = 0
    CHANNEL_NEEDS_SLOW_PATH = 0


@cython.cclass
class RedisFastPath:
    """The compiled base class of `RedisStreams`, which implements the abstract methods at the end.

    Attributes:
        channel: the fast path while it is in use; else None.
        messages: those that have arrived, and that `receive_messages` has not returned.
        waited: whether the caller has waited since it last received messages.
    """

    channel: Channel = cython.declare(Channel, visibility="public")
    messages: list[bytes] = cython.declare(list, visibility="public")
    waited: bool = cython.declare(cython.bint, visibility="public")

    def __reduce__(self) -> Any:
        raise refusals.copied(self)

    def send_message(self, to_id: Any, message: Any) -> None:
        """Queue a frame for `to_id`; the next `wait` sends it.  Over 8 MB, or with a full queue, it is dropped."""
        channel: Channel = self.channel
        if channel is None or not channel.queue_frame(to_id, message):
            self._queue_message(to_id, message)

    def receive_messages(self) -> list[bytes]:
        """Return the messages that arrived since the last call, oldest first."""
        if not self.messages and not self.waited:
            self.wait(0)  # Only `wait` reads the sockets, and a caller that only polls never calls it.
        self.waited = False
        messages = self.messages
        self.messages = []
        return messages

    def wait(self, timeout_s: cython.double) -> None:
        """Send the queued frames; return when something arrived, `wake` was called, or `timeout_s` seconds passed.

        It does not block on the server: a thread connects, and all sockets are non-blocking.
        """
        channel: Channel = self.channel
        self.waited = True
        fast_path_s: cython.double = 0.0  # For how long the channel may wait.
        if channel is not None and not self.messages:
            fast_path_s = channel.seconds_to_housekeeping()
        if fast_path_s <= 0:
            self._housekeep_and_wait(timeout_s)
        elif channel.wait(min(timeout_s, fast_path_s), self.messages) & CHANNEL_NEEDS_SLOW_PATH:
            self._continue_on_slow_path()

    def wait_for_wake(self, timeout_s: cython.double) -> None:
        """Return when `wake` was called, or `timeout_s` seconds have passed, whatever has arrived.

        This wait is an optimization, so the slow path returns at once.
        """
        channel: Channel = self.channel
        if channel is not None and channel.seconds_to_housekeeping() > 0:
            self.waited = True  # So that the next turn handles the call, and does not poll for messages.
            if channel.wait_for_wake(timeout_s, self.messages) & CHANNEL_NEEDS_SLOW_PATH:
                self._continue_on_slow_path()

    def flush(self) -> None:
        """Send the queued frames."""
        channel: Channel = self.channel
        # `RedisStreams` sets that time to 0 when it must run before the channel sends, as when it holds earlier frames.
        if channel is None or not channel.housekeep_at:
            self._flush_queued()
        elif channel.out and not channel.flush():
            self._continue_on_slow_path()

    def _wait_on_fast_path(self, timeout_s: cython.double) -> bool:
        """Wait once by the channel, which must exist.  Returns whether `wake` was called."""
        channel: Channel = self.channel
        result: cython.longlong = channel.wait(timeout_s, self.messages)
        if result & CHANNEL_NEEDS_SLOW_PATH:
            self._continue_on_slow_path()
        return bool(result & CHANNEL_WOKEN)

    # --------------------------------------------------------------- the slow path

    def _queue_message(self, to_id: Any, message: bytes) -> None:
        """Queue a frame that no channel has taken."""
        raise NotImplementedError

    def _flush_queued(self) -> None:
        """Send the queued frames, also those that no channel has taken."""
        raise NotImplementedError

    def _housekeep_and_wait(self, timeout_s: float) -> None:
        """Do the housekeeping that is due, and then wait as `wait` promises."""
        raise NotImplementedError

    def _continue_on_slow_path(self) -> None:
        """Leave the fast path, and handle what the channel could not."""
        raise NotImplementedError
