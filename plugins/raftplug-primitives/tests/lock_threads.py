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
    wait_until(lambda: len(consumers_among(workers)) == len(workers), "the workers are idle")


class Inbox(queue.Queue):
    """A wait here does not show that a worker is idle."""

    def get(self):
        return super().get()


def lose_unseen(lock):
    lock.break_lock()
    wait_until(lambda: "lost" in repr(lock), "the loss is known")


class Gate:
    """A step of a job, which lasts until the test ends it."""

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
