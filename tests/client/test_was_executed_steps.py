"""The error of a call with several steps, or of another library, is never taken for a refusal by mistake."""

from raftplug import errors, was_executed
from raftplug.outcomes import unconfirmed


def test_a_refusal_after_an_earlier_step_becomes_unconfirmed_once():
    error = unconfirmed(errors.NotLeader(), "a part was stored")
    assert isinstance(error, errors.Unconfirmed) and isinstance(error, errors.NotLeader)
    assert unconfirmed(error, "another part was stored") is error


def test_a_step_that_was_executed_stays_so():
    assert was_executed(unconfirmed(errors.TransitionFailed("KeyError", "a"), "a part was stored")) is True


def test_a_wrapper_that_has_lost_its_cause_answers_by_its_original_error():
    wrapper = RuntimeError()
    wrapper.orig = errors.NotLeader()  # As in an unpickled error of SQLAlchemy.
    assert was_executed(wrapper) is False
