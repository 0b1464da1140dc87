"""Tests for `executed_as` and `may_take_effect`, with which a plugin sets what `was_executed` returns."""

import pytest

from raftplug.errors import InvalidArgument
from raftplug.outcomes import executed_as, may_take_effect, was_executed


@pytest.mark.parametrize(("answer", "after_another_step"), [(False, None), (True, True)])
def test_error_inside_may_take_effect_changes_was_executed_from_false_to_none_but_keeps_true(
    answer, after_another_step
):
    with pytest.raises(KeyError) as raised, executed_as(answer):
        raise KeyError("a plugin's error")
    assert was_executed(raised.value) is answer
    with pytest.raises(KeyError), may_take_effect("the first step may have run"):
        raise raised.value
    assert was_executed(raised.value) is after_another_step


def test_may_take_effect_adds_its_explanation_to_the_error_message():
    with pytest.raises(InvalidArgument, match="may have run"), may_take_effect("the first step may have run"):
        raise InvalidArgument("a bad second step")
