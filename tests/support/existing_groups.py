"""Lets a test found a group with a class that only an existing group may run, as an earlier release did."""

from contextlib import contextmanager
from unittest.mock import patch


@contextmanager
def founded_earlier():
    """A context manager or decorator, within which nodes treat every group as an existing one."""
    with (
        patch("raftplug.classes.bare.BareMachine.check_new_group"),
        patch("raftplug.classes.machine.ReplicatedMachine.check_new_group"),
    ):
        yield
