"""What is said about a doubtful key file, and about a frame of another version."""

import pytest

from raftplug.errors import MalformedMessage
from raftplug.wire.cluster_key import LEAST_BYTES, read_key_file
from raftplug.wire.signing import SHORTEST_FRAME, open_frame


@pytest.mark.parametrize(("initials", "warns"), [("#", False), ("ab", False), ("a#", True)])
def test_only_one_of_two_keys_is_suspected_to_be_a_comment(tmp_path, caplog, initials, warns):
    keys = tuple(initial.ljust(LEAST_BYTES, "x") for initial in initials)
    (tmp_path / "key").write_text("\n".join(keys))
    assert read_key_file(tmp_path / "key") == keys
    assert ("if it is a comment" in caplog.text) == warns


def test_a_frame_of_another_version_is_refused():
    with pytest.raises(MalformedMessage, match="not a frame of this version"):
        open_frame(bytes(SHORTEST_FRAME), [])
