"""Seeded property tests for the grammar of keys.  Each text is read from an argument, bytes, a file and a variable."""

import base64
import hashlib
import random

import pytest

from raftplug.errors import InvalidArgument
from raftplug.wire.client_key import derive
from raftplug.wire.cluster_key import VARIABLE, cluster_keys, read_key_file
from raftplug.wire.permissions import Permissions

pytest.importorskip("cryptography")

MISTAKES = [
    "/run/secrets/raftplug/production/key",
    "secrets/raftplug/production/cluster",
    "C:\\ProgramData\\raftplug\\cluster.key",
    "encrypt:/run/secrets/Raftplug/production/key",
    "encrypt:secrets/raftplug/production/key",
    "encrypt:${RAFTPLUG_PRODUCTION_SECRET}",
    "production-cluster-key-of-2027",
    "$(cat /etc/raftplug/cluster.key)",
    "production-cluster-key\n{key}",
    "{key}\nrotated-in-january-2027",
    "{key} #production-cluster-key",
    "{key}#production",
    "RAFTPLUG_CLUSTER_KEY={key}",
    '"{key}"',
    "\u201c{key}\u201d",
    "\u200b{key}",
    "{key};{key}",
    *(prefix + "{digits}" for prefix in ("Encrypt:", "encyrpt:", "encrypt", "encrypt=", "encrypt-", "encrypt: ", "0x")),
]


@pytest.fixture
def readers(tmp_path):
    def from_file(text):
        (tmp_path / "key").write_bytes(text.encode())
        return cluster_keys(read_key_file(tmp_path / "key"))

    def from_variable(text):
        return cluster_keys(None, {VARIABLE: text})

    return [cluster_keys, from_file, from_variable, lambda text: cluster_keys(text.encode())]


def secret_of(data):
    """Return the secret that every release derives from a key, so that nodes of two releases accept each other."""
    return hashlib.blake2b(data, digest_size=32, person=b"raftplug secret").digest()


def random_key(chance):
    digits = chance.randbytes(chance.choice([16, 32, 64])).hex()
    encoded = chance.choice([base64.b64encode, base64.urlsafe_b64encode])(chance.randbytes(32)).decode()
    return chance.choice([digits, digits.upper(), f"encrypt:{digits}", f"encrypt:{encoded}"])


def test_valid_text_gives_its_keys_and_revocations_whatever_the_white_space(readers):
    chance = random.Random(1)
    for _ in range(200):
        keys = [random_key(chance) for _ in range(chance.randint(1, 2))]
        revoked = chance.sample(["web", "checkout-service", "a" * 32], chance.randint(0, 2))
        lines = [chance.choice([",", ", ", ",\n"]).join(keys), *(f"revoke:{name}" for name in revoked)]
        chance.shuffle(lines)
        text = chance.choice(["\n", "\r\n", " \n\n"]).join(lines) + chance.choice(["", "\n", " \r\n"])
        for read in readers[:3]:
            found = read(text)
            assert [key.secret for key in found] == [secret_of(key.encode()) for key in keys]
            assert [key.cipher is not None for key in found] == [key.startswith("encrypt:") for key in keys]
            assert found[0].revoked == set(revoked)


@pytest.mark.parametrize("mistake", MISTAKES)
def test_a_path_label_trailing_comment_or_misspelled_prefix_is_refused_without_being_quoted(readers, mistake):
    digits = random.Random(2).randbytes(32).hex()
    for key in (digits, f"encrypt:{digits}"):
        for read in readers:
            with pytest.raises(InvalidArgument, match="not a valid key") as caught:
                read(mistake.replace("{key}", key).replace("{digits}", digits))
            assert digits[:8] not in str(caught.value)


def test_a_key_that_is_wrapped_over_two_lines_is_refused(readers):
    digits = random.Random(3).randbytes(32).hex()
    for key in (digits, f"encrypt:{digits}"):
        for column in range(1, len(key)):
            for read in readers:
                with pytest.raises(InvalidArgument):
                    read(f"{key[:column]}\n{key[column:]}\n")


def test_an_edit_never_turns_an_encrypting_key_into_one_that_only_signs(readers):
    chance = random.Random(4)
    for _ in range(500):
        key = f"encrypt:{chance.randbytes(32).hex()}"
        start = chance.randrange(12)
        text = key[:start] + chance.choice(["", *"aE ,:=#'\n\u00a0"]) + key[start + chance.randint(0, 2) :]
        for read in readers:
            try:
                keys = read(text)
            except InvalidArgument:
                continue
            assert all(key.cipher for key in keys), text


def test_binary_bytes_and_signing_bytes_are_one_key_as_they_are():
    chance = random.Random(5)
    binary = [chance.randbytes(chance.randint(16, 64)) for _ in range(200)]
    for data in (*binary, b"ab" * 16, b"ab" * 16 + b"\n"):
        assert [key.secret for key in cluster_keys(data)] == [secret_of(data)]


@pytest.mark.parametrize("separator", [" ", ",", ", "])
def test_a_signing_key_after_a_revocation_on_its_line_is_refused(readers, separator):
    old, new = (random.Random(seed).randbytes(32).hex() for seed in (6, 7))
    for read in readers:
        with pytest.raises(InvalidArgument, match="each revocation on a line of its own"):
            read(f"{old}\nrevoke:web{separator}{new}")


@pytest.mark.parametrize(("text", "count"), [("revoke:web", 0), (",".join(each * 32 for each in "abc"), 3)])
def test_a_file_with_no_key_or_three_is_refused_by_its_name(tmp_path, text, count):
    (tmp_path / "cluster.key").write_text(text)
    with pytest.raises(InvalidArgument, match=rf"cluster\.key: give one key, or two during a rotation, not {count}"):
        read_key_file(tmp_path / "cluster.key")


@pytest.mark.parametrize("end", ["\n", "\r\n"])
def test_a_line_that_begins_with_a_number_sign_is_ignored_whatever_it_holds(readers, end):
    signing, retired = "ab" * 32, "encrypt:" + "cd" * 32
    client = derive(*cluster_keys(retired), Permissions("web+a=read")).text()
    comments = end.join(["# Made in January, for production", f"  #{retired}", f"# {client}", "#revoke:shop", ""])
    for read in readers:
        for text in (signing, f"encrypt:{signing}", f"encrypt:{signing}{end}{comments}revoke:web", client):
            (found,), (expected,) = read(f"{comments}{text}{end}# The end"), cluster_keys(text.replace(comments, ""))
            assert (found.secret, found.revoked) == (expected.secret, expected.revoked)
        with pytest.raises(InvalidArgument, match="the key is empty"):
            read(comments)
