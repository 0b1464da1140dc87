"""Tests that the beanstalkd service replies with a rejection only if the command has changed nothing."""

import logging
from unittest.mock import Mock

import pytest
from raftplug_queue.beanstalkd.session import Session

from raftplug.errors import Overloaded, TooLarge, Unavailable
from raftplug.outcomes import set_executed


@pytest.mark.parametrize(
    ("kind", "executed", "reply"),
    [
        (Overloaded, False, b"OUT_OF_MEMORY"),
        (Overloaded, None, b"INTERNAL_ERROR"),
        (TooLarge, False, b"JOB_TOO_BIG"),
        (TooLarge, True, b"INTERNAL_ERROR"),
        (Unavailable, False, b"INTERNAL_ERROR"),
    ],
)
def test_command_that_may_have_executed_is_logged_and_answered_with_internal_error(caplog, kind, executed, reply):
    caplog.set_level(logging.DEBUG, "raftplug.queue")
    error = set_executed(kind("why"), executed)
    front = Mock(submit=lambda request, ended, size: ended(error))
    sent = []
    Session(front, sent.append).run("pause_tube", ["default", 1])
    assert sent == [reply]
    assert ("beanstalkd: why" in caplog.text) == (reply == b"INTERNAL_ERROR")
