"""Commands and nodes write to file systems that refuse or ignore chmod and chown, as SMB shares do.

Most tests simulate such a share in this process.  One mounts a real one with bindfs.
"""

import errno
import os
import shutil
import subprocess

import pytest
from raftplug_kv import KV

from raftplug import Client, Settings
from raftplug.storage.new_file import NewFile
from support.deployment import Deployment
from support.processes import invoke, refused, succeeded
from support.processes import raftplug as run
from support.production import Production
from support.replays import back_up, restore, started
from support.waiting import wait_until

CARTS = "import raftplug\nclass Cart(raftplug.Replicated): pass\nCarts = raftplug.keyed(Cart)"
REFUSALS = ["EPERM", "EACCES", "ENOTSUP", "ENOSYS", "EINVAL"]
WARNING = "other users can read "


def simulate_share(monkeypatch, error, *, is_private=False):
    """Make chmod and chown fail with `error`, or do nothing if it is None.  New files get mode 644 unless private."""
    real_open, real_fchmod = os.open, os.fchmod

    def change(*_, **__):
        if error:
            raise OSError(getattr(errno, error), os.strerror(getattr(errno, error)))

    def create(path, flags, *more, **options):
        descriptor = real_open(path, flags, *more, **options)
        if flags & os.O_CREAT and not is_private:
            real_fchmod(descriptor, 0o644)
        return descriptor

    monkeypatch.setattr(os, "open", create)
    for name in ("chmod", "fchmod", "chown", "fchown"):
        monkeypatch.setattr(os, name, change)


def warned_about(caplog):
    return [text.removeprefix(WARNING).partition(": ")[0] for text in caplog.messages if text.startswith(WARNING)]


@pytest.mark.slow_cases
@pytest.mark.parametrize("is_root", [False, True])
@pytest.mark.parametrize("is_private", [False, True])
@pytest.mark.parametrize("error", [*REFUSALS, None])
def test_backup_archive_and_restore_work_on_a_share_and_warn_once_if_others_can_read(
    tmp_path, monkeypatch, caplog, error, is_private, is_root
):
    simulate_share(monkeypatch, error, is_private=is_private)
    monkeypatch.setattr("raftplug.storage.owner.is_root", lambda: is_root)
    archive, backup, saved = (tmp_path / name for name in ("archive", "a.backup", "past.backup"))
    with Deployment(tmp_path, {"a": "kv"}, peers=["n1"], settings=Settings(archive_dir=archive)) as site:
        kv = KV(site.start("n1").client())
        back_up(site, backup)
        for color in (b"green", b"red"):
            kv.put(b"color", color)
            site.sleep(11)  # Each write gets its own archive file.
        site.stop()
        done = restore(site, "past", backup, "--archive", archive, "--save", saved)
        assert done.exit_code == 0, done.output
        with started(site, "past", {"a": "kv"}) as node, Client(group="a", **node.client_options()) as client:
            assert KV(client).get(b"color") == b"red"
    succeeded(invoke("verify", str(saved)))
    folders = [f"the files in {tmp_path / name}" for name in ("n1", "archive", "past.restoring", "past")]
    assert sorted(warned_about(caplog)) == ([] if is_private else sorted([*folders, str(backup), str(saved)]))
    assert "600 now" not in caplog.text


@pytest.mark.parametrize("error", ["EPERM", None])
def test_node_does_not_claim_to_have_changed_a_directory_mode_that_the_share_kept(tmp_path, monkeypatch, caplog, error):
    (tmp_path / "n1").mkdir()
    (tmp_path / "n1").chmod(0o755)
    simulate_share(monkeypatch, error, is_private=True)
    with Deployment(tmp_path, peers=["n1"]) as site:
        site.start("n1").client().propose(1)
    assert "other users can open it (mode 755)" in caplog.text
    assert "700 now" not in caplog.text


def test_an_io_error_in_chmod_fails_and_leaves_no_file(tmp_path, monkeypatch):
    simulate_share(monkeypatch, "EIO")
    with pytest.raises(OSError, match=os.strerror(errno.EIO)):
        NewFile(str(tmp_path / "a.backup")).open()
    assert os.listdir(tmp_path) == []


@pytest.mark.parametrize("is_private", [False, True])
@pytest.mark.parametrize("error", [*REFUSALS, "EIO"])
def test_key_is_refused_and_leaves_no_file_if_chmod_fails(tmp_path, monkeypatch, error, is_private):
    simulate_share(monkeypatch, error, is_private=is_private)
    refused(invoke("key", str(tmp_path / "cluster.key")), 1, "cannot write", os.strerror(getattr(errno, error)))
    assert os.listdir(tmp_path) == []


def test_key_is_refused_and_leaves_no_file_if_chmod_is_ignored(tmp_path, monkeypatch):
    simulate_share(monkeypatch, None)
    refused(invoke("key", str(tmp_path / "cluster.key")), 1, "other users could read it", "mode 644")
    assert os.listdir(tmp_path) == []


@pytest.fixture
def share(tmp_path):
    """A mount on which all users can read every file, and nobody can change a mode or an owner."""
    if not shutil.which("bindfs"):
        pytest.skip("bindfs is not installed")
    stored, share = tmp_path / "stored", tmp_path / "share"
    stored.mkdir()
    share.mkdir()
    policy = ["--chmod-deny", "--chown-deny", "--chgrp-deny", "--perms=a+rX"]
    with subprocess.Popen(["bindfs", "-f", "--no-allow-other", *policy, stored, share]) as bindfs:
        try:
            wait_until(lambda: os.path.ismount(share) or bindfs.poll() is not None, "bindfs mounts the share")
            if bindfs.poll() is not None:
                pytest.skip("this user cannot mount a FUSE file system")
            yield share
        finally:
            bindfs.terminate()  # This also unmounts.


@pytest.mark.slow
@pytest.mark.process
def test_every_command_that_writes_a_file_works_twice_on_a_mounted_share(tmp_path, share, monkeypatch):
    monkeypatch.chdir(share)
    with Production(tmp_path) as site:
        text = site.file.read_text().replace(str(tmp_path / "archive"), str(share / "archive"))
        site.file.write_text(f'{text}shop = "sqlite"\ncarts = "carts:Carts"\n'.replace(', "n2", "n3"', ""))
        (tmp_path / "carts.py").write_text(CARTS)
        monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
        site.start("n1")
        site.run("kv", "put", "color", "blue", "--timeout", "60")
        site.run("sql", "--group", "shop", "CREATE TABLE orders (item)")
        private_files = {
            "all.backup": "backup all.backup --force",
            "shop.sql": "sql dump shop.sql --group shop --replace",
            "shop.db": "sql dump shop.db --group shop --replace",
            "carts.jsonl": "objects export --group carts carts.jsonl --force",
        }
        for _ in range(2):
            for name, command in private_files.items():
                errors = succeeded(run(*command.split(), **site.config)).stderr
                assert errors.count(WARNING) == 1, errors
                assert f"{name}: the file system sets mode 644" in errors
            site.run("kv", "dump", "kv.jsonl")
            refused(run("key", "cluster.key"), 1, "a key needs mode 600")
        node = site.nodes["n1"]
        site.stop()
        assert node.stderr().count(WARNING) == 1
        site.run("verify", "archive")
        replay = "restore all.backup --id n1 --data-dir past --archive archive --group default --save past.backup"
        site.run(*replay.split())
        site.run("verify", "past.backup")
    assert set(os.listdir(share)) == {*private_files, "kv.jsonl", "archive", "past", "past.backup"}
    monkeypatch.chdir(tmp_path)
