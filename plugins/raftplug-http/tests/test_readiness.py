"""Tests when /readyz reports a replica as ready, which sets the pace of a rolling upgrade."""

import asyncio
from types import SimpleNamespace

import pytest
from raftplug_http.health import _failure

from raftplug.errors import Unavailable
from raftplug.problems import Problem, columns


@pytest.mark.parametrize(
    ("replica", "codes", "is_caught_up", "answers", "is_ready"),
    [
        ("serving", [], True, True, True),
        ("serving", [], False, True, False),
        ("serving", ["code_differs"], True, False, False),
        ("healing", ["code_differs"], True, False, True),
        ("healing", ["code_differs"], False, False, False),
        ("healing", ["code_differs", "no_leader"], True, False, False),
        ("healing", ["diverged"], True, False, False),
        ("diverged", ["code_needed"], False, False, False),
    ],
)
def test_readyz_needs_a_read_unless_a_caught_up_replica_heals_after_a_code_change(
    replica, codes, is_caught_up, answers, is_ready
):
    async def read(*_, **__):
        if not answers:
            raise Unavailable("too slow")

    row = {"replica": replica, "ready": is_caught_up, "witness": False, **columns(Problem(c, c) for c in codes)}
    row |= {"quiesced": False, "obstacle": Problem("no_leader", "no leader").plain() if "no_leader" in codes else None}
    assert (asyncio.run(_failure(SimpleNamespace(read_async=read), "g", row)) is None) == is_ready
