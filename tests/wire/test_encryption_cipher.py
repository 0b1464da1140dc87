"""Tests that `FrameCipher` rejects every truncated frame, and derives each subkey only once."""

import pytest

from raftplug.base.constants import NO_MAC
from raftplug.wire import encryption
from raftplug.wire.encryption import FrameCipher
from raftplug.wire.framing import HEADER

pytest.importorskip("cryptography")
SECRET = bytes(32)


def test_decrypt_accepts_a_frame_without_items_but_rejects_every_truncation():
    cipher = FrameCipher(SECRET)
    header = bytes(HEADER.size)
    data = cipher.encrypt(header)
    assert cipher.decrypt(data) == header + NO_MAC
    assert {cipher.decrypt(data[:length]) for length in range(len(data))} == {None}


def test_cached_subkeys_are_not_derived_again_when_the_cache_is_full(monkeypatch):
    monkeypatch.setattr(encryption, "MOST_SUBKEYS", 2)
    cipher = FrameCipher(SECRET)
    headers = [bytes([sender]) * HEADER.size for sender in (1, 2)]
    for header in headers:
        cipher.encrypt(header)
    monkeypatch.delattr(encryption, "blake2b")
    for header in headers:
        assert cipher.decrypt(cipher.encrypt(header)) == header + NO_MAC
