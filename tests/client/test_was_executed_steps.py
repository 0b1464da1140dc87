"""Tests for `was_executed` with errors from multi-step calls, and errors that another library has wrapped."""

from raftplug import errors, was_executed
from raftplug.outcomes import unconfirmed


def test_marking_an_error_as_unconfirmed_keeps_its_class_and_is_idempotent():
    error = unconfirmed(errors.NotLeader(), "a part was stored")
    assert isinstance(error, errors.Unconfirmed) and isinstance(error, errors.NotLeader)
    assert unconfirmed(error, "another part was stored") is error


def test_marking_transition_failed_as_unconfirmed_leaves_was_executed_true():
    assert was_executed(unconfirmed(errors.TransitionFailed("KeyError", "a"), "a part was stored")) is True


def test_was_executed_uses_the_orig_attribute_of_a_wrapper_without_a_cause():
    wrapper = RuntimeError()
    wrapper.orig = errors.NotLeader()  # As in an unpickled error of SQLAlchemy.
    assert was_executed(wrapper) is False
