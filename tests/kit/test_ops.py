"""`Ops` fills in the defaults of valid requests, and rejects invalid requests with stable messages."""

import pytest

from raftplug.kit.ops import Ops, int64, list_of, of_type, one_of, optional, or_none, whole


class Refused(ValueError):
    pass


OPS = Ops(
    {
        "put": {"body": of_type(bytes), "delay": optional(int64, 0), "end": optional(one_of("a", "b"), "a")},
        "kick": {"tube": of_type(str, "text"), "ids": or_none(list_of(whole))},
    },
    Refused,
)


def test_ops_parse_fills_in_defaults_without_modifying_the_request():
    request = {"op": "put", "body": b"", "end": "b"}
    assert OPS.parse(request) == {**request, "delay": 0} != request
    assert OPS.fields("kick", {"tube": "t", "ids": None}) == {"op": "kick", "tube": "t", "ids": None}


@pytest.mark.parametrize(
    ("invalid", "text"),
    [
        ({"op": []}, """a dict like {"op": …} is wanted, with one of put, kick, not {'op': []}"""),
        ({"op": "put", "x": 1}, "put: 'body' is missing"),
        ({"op": "put", "x": 1, "body": 1}, "put: unknown field 'x'"),
        ({"op": "put", "delay": True, "x": 1, "body": 1}, "put: delay must be int, not True"),
        ({"op": "put", "body": b"", "delay": 2**63}, f"put: delay must have 64 bits, not {2**63}"),
        ({"op": "put", "body": b"", "end": "c" * 99}, f"put: end must be one of a, b, not '{'c' * 56}..."),
        ({"op": "kick", "x": 1, "tube": 1}, "kick: 'ids' is missing"),
        ({"op": "kick", "ids": 1, "tube": 1, 5: 1}, "kick: unknown field 5"),
        ({"op": "kick", "ids": 1, "tube": 1}, "kick: tube must be text, not 1"),
        ({"op": "kick", "ids": 1, "tube": ""}, "kick: ids must be a list, not 1"),
        ({"op": "kick", "ids": [0, -1], "tube": ""}, "kick: ids must be a whole number from 0 on, not -1"),
    ],
)
def test_ops_parse_error_messages_and_their_precedence_are_stable(invalid, text):
    with pytest.raises(Refused) as raised:
        OPS.parse(invalid)
    assert str(raised.value) == text
