"""Data that earlier releases wrote, in golden/releases/, and the program that records it.  Never rewrite an archive.

"Record a release" in docs/internals/CONTRIBUTING.md says how to run this module.  An archive is named after its
release.  It holds the groups of recorded_data.py, with one part of their data in a snapshot, and another in the log
after it:

killed/     the data directories of three nodes, copied while they ran, and so as SIGKILL would leave them
stopped/    the same directories after a graceful shutdown
all.backup  a backup of all groups, with only the first part
archive/    the nodes' log archive, from release 0.8.0 on

The archives of the first two releases are named after their commits.  They hold `VALUES` in the groups "items" and
"kv", in `killed`, in `stopped`, and in a backup of each group.
"""

import contextlib
import io
import json
import os
import shutil
import subprocess
import sys
import tarfile
import tempfile
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from importlib.metadata import version
from itertools import product
from pathlib import Path
from unittest.mock import patch

import pytest
from click.testing import CliRunner

import raftplug
from raftplug.cli import main
from raftplug.client.backup import Archive
from support.recorded_data import IN_LOG, IN_SNAPSHOT, TIMEOUT_S, machines_of, numbers_of, open_sql_transaction, write

ARCHIVES = Path(__file__).parents[1] / "project" / "golden" / "releases"
FIRST_RELEASES = ["5ebeb5a", "892cfac"]
RELEASES = sorted((path.name.removesuffix(".tar.xz") for path in ARCHIVES.glob("*.*.*.tar.xz")), key=numbers_of)
IDS = ["n1", "n2", "n3"]
PYTHON_CORE = {"RAFTPLUG_NO_EXT": "1", "RAFTPLUG_REQUIRE_EXT": "0", "RAFTPLUG_CORE": "python"}
VALUES = {"in the snapshot": [1, b"\xff", {"a": None}], "in the log": "grün"}
SEAL_S = 3  # How long the last writes get for their seals.
UPGRADE_S = 10  # A new group needs a moment to move to its newest protocol and state machine version.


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


@contextlib.contextmanager
def running(machines, path, url, ids=IDS, **options):
    """Run nodes on the data directories in `path`, and yield them and a client for each group.

    `machines` returns the groups for one node.
    """
    with contextlib.ExitStack() as stack:
        nodes = [raftplug.Node(id, redis=url, data_dir=path / id, groups=machines(), **options) for id in ids]
        with ThreadPoolExecutor(len(nodes)) as threads:  # A node on a copied directory first listens for its original.
            list(threads.map(stack.enter_context, nodes))
        yield nodes, {group: stack.enter_context(raftplug.Client(url, group)) for group in machines()}


def is_sealed(directory, group):
    """Return whether a seal covers every outcome in a log.  Only the same code and Python could replay the others."""
    shown = CliRunner().invoke(main, ["log", str(directory), "--group", group, "--json"], catch_exceptions=False)
    entries = json.loads(shown.stdout)["entries"]
    sealed = max((each["value"]["up_to"] for each in entries if each["kind"] == "seal"), default=0)
    return all(each["index"] <= sealed for each in entries if each["kind"] in ("transition", "tick", "limits"))


def catch_up(nodes, groups):
    """Wait until every replica has applied all committed entries."""
    for each, group in product(nodes, groups):
        each.read(lambda machine: None, timeout=TIMEOUT_S, group=group)


def _write(release):
    """Write the contents of an archive into the current directory."""
    url, machines = "memory://record", partial(machines_of, release)
    archive = {"archive_dir": "archive"} if numbers_of(release) >= (0, 8) else {}
    settings = raftplug.Settings(election_timeout_ms=2000, **archive)
    with running(machines, Path("stopped"), url, peers=IDS, bootstrap=True, settings=settings) as (nodes, clients):
        catch_up(nodes, clients)
        time.sleep(UPGRADE_S)
        write(url, clients, IN_SNAPSHOT)
        with open_sql_transaction(clients["sqlite"]):
            with Archive("all.backup", groups=len(clients)) as backup:
                for client in clients.values():
                    client.backup(backup)
            catch_up(nodes, clients)
            for client, id in product(clients.values(), IDS):
                client.snapshot(id, TIMEOUT_S)
        write(url, clients, IN_LOG)
        time.sleep(SEAL_S)
        catch_up(nodes, clients)
        shutil.copytree("stopped", "killed")
    if numbers_of(release) >= (0, 4):  # Earlier releases have no seals, and the other state machines need none.
        sealed = {"sqlite", "account", "accounts", "ledgers", "tenants"} & clients.keys()
        for log, group in product([*Path("killed").iterdir(), *archive.values()], sealed):
            if not is_sealed(log, group):
                sys.exit(f"the last entry of group {group} in {log} happens to have no seal: run the recorder again")


def _open_with_another_boot_id(file, *arguments, open=open, **options):
    if file == "/proc/sys/kernel/random/boot_id":
        return io.BytesIO(str(uuid.UUID(int=0)).encode())
    return open(file, *arguments, **options)


def record(write_contents=_write, folder=ARCHIVES):
    """Record the installed release.  The archive gets no path, name or boot id of this host."""
    release = version("raftplug")
    with tempfile.TemporaryDirectory() as directory, contextlib.chdir(directory):
        with patch("socket.gethostname", lambda: "host"), patch("builtins.open", _open_with_another_boot_id):
            write_contents(release)
        for file, local in product(Path().rglob("*"), (directory, sys.prefix, ARCHIVES.parents[3])):
            if file.is_file() and os.fsencode(local) in file.read_bytes():
                sys.exit(f"{file} contains the path {local}")
        with tarfile.open(folder / f"{release}.tar.xz", "x:xz") as archive:
            archive.add(".", filter=lambda member: member.replace(uid=0, gid=0, uname="", gname="", deep=False))


if __name__ == "__main__":
    record()
