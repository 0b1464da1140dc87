"""Tests the error for a frame of another version."""

import pytest

from raftplug.errors import MalformedMessage
from raftplug.wire.signing import SHORTEST_FRAME, open_frame


def test_open_frame_rejects_an_unknown_frame_version():
    with pytest.raises(MalformedMessage, match="not a frame of this version"):
        open_frame(bytes(SHORTEST_FRAME), [])
