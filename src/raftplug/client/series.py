"""A *series* of long polls, each of which continues where the last one ended, as those of a watch do.

A node may push a result, and keep the request open for the next poll of the series (see `operations.Await`).  The
client's event loop then *offers* that poll, before the caller has asked for it.  If the caller's next query is the
expected one, it takes the offer, and neither sends a request nor wakes the event loop.

The two threads share no lock.  Whichever calls `Poll.take` first decides whether an offered poll goes on.
"""

from __future__ import annotations

from dataclasses import dataclass

from raftplug.core import Future


@dataclass(slots=True)
class Stream:
    """What a poll shares with the later polls that a node serves without being asked.  The event loop updates it.

    Attributes:
        is_fresh: see `Series`.
        takes_pushes: whether a node may push results.
        index: the log index of the last response.  Any node that has applied it can serve the next poll.
        is_open: whether a request is pending.
    """

    is_fresh: bool = True
    takes_pushes: bool = False
    index: int = 0
    is_open: bool = False


class Poll:
    """One long poll.

    Attributes:
        query: the encoded query.
        future: gets the result.
        deadline: when the future gets the current result even if that is not final, in µs on the event loop's clock.
        stream: shared with the polls that are offered after this one.
        next: the poll that is offered after this one.  It is set before `future` gets a pushed result.
    """

    __slots__ = ("_offer", "deadline", "future", "next", "query", "stream")

    def __init__(self, query: bytes, future: Future, deadline: int, stream: Stream, is_offer: bool = False) -> None:
        self.query = query
        self.future = future
        self.deadline = deadline
        self.stream = stream
        self.next: Poll | None = None
        self._offer = {None: True} if is_offer else {}

    def take(self) -> bool:
        """Return whether this poll was on offer, and end the offer.  It is atomic, so only one thread gets True."""
        return self._offer.pop(None, False)


class Series:
    """The caller's side of a series of long polls.

    Args:
        is_fresh: use no result that has arrived before its poll began, and begin each poll's requests with a
            linearizable query.  Otherwise pushed results wait for the caller, and only the first query is linearizable.
    """

    def __init__(self, is_fresh: bool) -> None:
        self._is_fresh = is_fresh
        self._last: Poll | None = None
        self._pushed = Stream()  # The last stream that has asked for pushes.

    def resume(self, query: bytes, deadline: int) -> Poll | None:
        """Return the poll for an encoded query if a node already serves it.  Otherwise return None: call `begin`."""
        poll = self._last and self._last.next
        # The open request may last until the previous deadline, so it cannot serve an earlier one.
        if poll is None or poll.query != query or deadline < poll.deadline:
            return None
        poll.deadline = deadline
        if not poll.take():
            return None
        self._last = poll
        return poll

    def begin(self, query: bytes, deadline: int) -> Poll:
        """Return a new poll, which the caller must pass to `ClientLoop.wait`."""
        # A request cannot be cancelled.  If the caller has left one behind, ask for no more pushes until it has ended.
        stream = Stream(self._is_fresh, not self._pushed.is_open, self._last.stream.index if self._last else 0)
        if stream.takes_pushes:
            self._pushed = stream
        poll = self._last = Poll(query, Future(), deadline, stream)
        return poll
