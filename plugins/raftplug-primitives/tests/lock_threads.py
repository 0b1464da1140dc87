"""Helpers for the tests in which real threads share a lock."""

import queue
import threading

from raftplug_primitives import NotHeld
from raftplug_primitives._compat.stacks import consumers_among

from support.waiting import wait_until


def started(function):
    thread = threading.Thread(target=function, daemon=True)
    thread.start()
    return thread


def wait_until_idle(*workers):
    wait_until(lambda: len(consumers_among(workers)) == len(workers), "idle workers")


class Inbox(queue.Queue):
    """A queue whose `get` is wrapped, so that the lock does not recognize a worker that waits here as idle."""

    def get(self):
        return super().get()


def lose_unseen(lock):
    lock.break_lock()
    wait_until(lambda: "lost" in repr(lock), "the lock to notice its loss")


class Gate:
    """Pauses a job that calls it.  The test waits for the job with `reached()`, and lets it continue with `open()`."""

    def __init__(self):
        self._meeting = threading.Barrier(2, timeout=60)
        self.reached = self.open = self._meeting.wait

    def __call__(self):
        self.reached()
        self.open()


def token_of(lock):
    try:
        return lock.token
    except NotHeld:
        return None
