"""Data that earlier releases wrote, in golden/releases/.  Never rewrite an archive.

To add a release, run `python tests/support/earlier_releases.py NAME` with that release installed.  The archive holds
the data directories of three nodes, `killed` (copied while they ran) and `stopped`, and a backup of each group.
"""

import contextlib
import os
import shutil
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

import pytest

import raftplug

ARCHIVES = Path(__file__).parents[1] / "project" / "golden" / "releases"
RELEASES = sorted(path.name.partition(".")[0] for path in ARCHIVES.iterdir())
PYTHON_CORE = {"RAFTPLUG_NO_EXT": "1", "RAFTPLUG_REQUIRE_EXT": "0", "RAFTPLUG_CORE": "python"}
VALUES = {"in the snapshot": [1, b"\xff", {"a": None}], "in the log": "grün"}


class Items(raftplug.StateMachine):
    def __init__(self):
        self.items = []

    def apply_transition(self, transition):
        self.items.append(transition)
        return len(self.items)

    def query(self, request):
        return list(self.items)

    def create_snapshot(self, index, term):
        return raftplug.Snapshot(index, term, list(self.items))

    def set_snapshot(self, snapshot):
        self.items = list(snapshot.data)


def unpack_source(directory, release, *paths):
    """Write these paths of a commit into a directory; skip the test if the checkout lacks the commit."""
    command = ["git", "archive", release, *paths]
    archive = subprocess.run(command, cwd=Path(__file__).resolve().parents[2], capture_output=True, check=False)
    if archive.returncode:
        pytest.skip(f"the checkout lacks release {release}")
    subprocess.run(["tar", "-x", "-C", directory], input=archive.stdout, check=True)


def install_old(directory, release):
    """Install a commit; return the environment in which this interpreter imports it."""
    source, target = directory / f"source-{release}", directory / release
    source.mkdir()
    archive = subprocess.check_output(["git", "archive", release], cwd=Path(__file__).resolve().parents[2])
    subprocess.run(["tar", "-x", "-C", source], input=archive, check=True)
    packages = [source, *sorted(source.glob("plugins/raftplug-*"))]
    pip = [sys.executable, "-m", "pip", "install", "--quiet", "--no-index", "--no-deps", "--no-build-isolation"]
    subprocess.run([*pip, "--target", target, *packages], env=os.environ | PYTHON_CORE, check=True)
    return PYTHON_CORE | {"PYTHONPATH": str(target)}


def unpack(release, path):
    with tarfile.open(ARCHIVES / f"{release}.tar.xz") as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)  # Debian 12 has Python 3.11.2.
        archive.extractall(path)
    return path


def ids_of(release):
    """Return the node ids that `--peers 1,2,3` meant in a release."""
    return ["1", "2", "3"] if release == "5ebeb5a" else [1, 2, 3]


def node(id, path, url, groups=("items", "kv"), **options):
    machines = {group: Items() if group == "items" else group for group in groups}
    return raftplug.Node(id, redis=url, data_dir=path / str(id), groups=machines, **options)


def record(release, path):
    ids, url = ids_of(release), "memory://record"
    with contextlib.ExitStack() as stack:
        nodes = [stack.enter_context(node(id, path / "stopped", url, peers=ids, bootstrap=True)) for id in ids]
        for group in ("items", "kv"):
            client = stack.enter_context(raftplug.Client(url, group, session="load"))
            for sequence, (key, value) in enumerate(VALUES.items(), 1):
                client.propose({"op": "put", "key": key, "value": value} if group == "kv" else value, sequence=sequence)
                for each in nodes:
                    each.read(lambda machine: None, group=group)
                    if sequence == 1:
                        client.snapshot(each.id)
                if sequence == 1:
                    client.backup(path / f"{group}.backup")
        shutil.copytree(path / "stopped", path / "killed")
    with tarfile.open(ARCHIVES / f"{release}.tar.xz", "x:xz") as archive:
        archive.add(path, ".", filter=lambda member: member.replace(uid=0, gid=0, uname="", gname="", deep=False))


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as directory:
        record(sys.argv[1], Path(directory))
