"""Tests for the warning about a possible comment in a key file, and the error for a frame of another version."""

import pytest

from raftplug.errors import MalformedMessage
from raftplug.wire.cluster_key import LEAST_BYTES, read_key_file
from raftplug.wire.signing import SHORTEST_FRAME, open_frame


@pytest.mark.parametrize(("initials", "warns"), [("#", False), ("ab", False), ("a#", True)])
def test_read_key_file_warns_about_a_possible_comment_only_if_there_is_a_second_key(tmp_path, caplog, initials, warns):
    keys = tuple(initial.ljust(LEAST_BYTES, "x") for initial in initials)
    (tmp_path / "key").write_text("\n".join(keys))
    assert read_key_file(tmp_path / "key") == keys
    assert ("if it is a comment" in caplog.text) == warns


def test_open_frame_rejects_an_unknown_frame_version():
    with pytest.raises(MalformedMessage, match="not a frame of this version"):
        open_frame(bytes(SHORTEST_FRAME), [])
