"""The blocks with which a plugin tells `was_executed` how far a call has got."""

import pytest

from raftplug.errors import InvalidArgument
from raftplug.outcomes import executed_as, may_take_effect, was_executed


@pytest.mark.parametrize(("answer", "after_another_step"), [(False, None), (True, True)])
def test_an_earlier_step_casts_doubt_only_on_a_refusal(answer, after_another_step):
    with pytest.raises(KeyError) as raised, executed_as(answer):
        raise KeyError("a plugin's error")
    assert was_executed(raised.value) is answer
    with pytest.raises(KeyError), may_take_effect("the first step may have run"):
        raise raised.value
    assert was_executed(raised.value) is after_another_step


def test_a_refusal_of_a_later_step_says_what_may_have_happened():
    with pytest.raises(InvalidArgument, match="may have run"), may_take_effect("the first step may have run"):
        raise InvalidArgument("a bad second step")
