"""The page says what to do about the problems that a status names."""

from __future__ import annotations

import pytest
from raftplug_http.remedies import remedy

from raftplug.client.status import merge_status


def problem(peers: list[list[object]], age_ms: float = 9_000.0) -> str:
    """The text for n2, which does not answer, when n1 has these contacts."""
    row = {"id": "n1", "voters": ["n1", "n2"], "peers": peers, "problems": []}
    text: str = merge_status("g", {"n1": row}, {"n2"}, {"n2": age_ms})["nodes"][1]["problems"][0]
    return text


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (problem([["n2", 9_000, True]]), "replace n2 NEW"),
        (problem([]), "replace n2 NEW"),
        (problem([["n2", 10, False]]), "connection to Redis"),
        (problem([["n2", 9_000, True]], 100.0), "connection to Redis"),
        ("redis 127.0.0.1:6379: no answer yet: does the server run?", "Check the Redis"),
        ("disk full: this node acknowledges nothing until there is space (1 times)", "Free space"),
        ("repairs its damaged log: 1 of 2 entries; no vote until then", "No action"),
        ("n3 has lost entries. Replace it: raftplug members remove n3", None),
    ],
)
def test_a_problem_has_its_remedy_unless_its_text_says_it(text: str, expected: str | None) -> None:
    found = remedy("n2", text)
    assert found is None if expected is None else found is not None and expected in found
