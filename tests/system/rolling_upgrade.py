"""Upgrades three nodes from release 892cfac, one at a time, under kv and lock load from clients of both releases.

    python tests/system/rolling_upgrade.py [--old-python PATH]

While the cluster is mixed, each release leads, and installs snapshots of the other one.  The script exits with 0 if no
call failed, no write was lost or doubled, no replica diverged, and fencing tokens grew.  Otherwise it keeps the logs.
Without --old-python the old release is installed from the git history into a temporary directory, with the Python core.
"""

import argparse
import itertools
import json
import os
import select
import shutil
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from contextlib import ExitStack
from pathlib import Path

from raftplug_kv import KV, DistributedDict
from raftplug_primitives import Lock

from raftplug import Client
from raftplug.transport.embedded_server import EmbeddedServer

RELEASE = "892cfac"
IDS = ("n1", "n2", "n3")
GROUPS = ("kv", "primitives")
TIMEOUT_S = 90
SNAPSHOT_ENTRIES = 40
SETTINGS = {"SNAPSHOT_ENTRIES": SNAPSHOT_ENTRIES, "KEEP_ENTRIES": 5, "DIGEST_ENTRIES": 16}


def work(url, name):
    """Write until stdin is closed; return what was acknowledged.  This runs under either release."""
    seen = defaultdict(list)
    with Client(url, "kv") as store, Client(url, "primitives") as locks:
        kv = KV(store, TIMEOUT_S)
        shared = DistributedDict(store, "dict/")
        for number in itertools.count():
            if select.select([sys.stdin], [], [], 0.02)[0]:
                break
            store.propose({"op": "append", "key": name, "value": f"{number};"}, TIMEOUT_S)
            seen["revisions"].append(kv.put(b"shared", name.encode()))
            shared.update_with("count", lambda count: count + 1, default=0)
            with Lock(locks, "counter", ttl=TIMEOUT_S, timeout=TIMEOUT_S) as lock:
                count = int(kv.get(b"guarded") or 0)
                kv.put(b"guarded", b"%d" % (count + 1))
                seen["holds"].append([count, lock.token])
                if count % 10 == 0:
                    kv.compact(kv.revision())
            if number % 5 == 0:  # Sessions that are closed, and leases that expire.
                with Client(url, "kv") as brief:
                    seen["leases"].append(KV(brief, TIMEOUT_S).grant(2, renew=False).id)
                shared[name] = number
                assert shared.pop(name) == number
    return seen


def install_old(directory):
    """Install the old release; return the environment in which this interpreter imports it."""
    source, target = directory / "source", directory / "old"
    source.mkdir()
    archive = subprocess.check_output(["git", "archive", RELEASE], cwd=Path(__file__).resolve().parents[2])
    subprocess.run(["tar", "-x", "-C", source], input=archive, check=True)
    packages = [source, *sorted(source.glob("plugins/raftplug-*"))]
    env = {"RAFTPLUG_NO_EXT": "1", "RAFTPLUG_REQUIRE_EXT": "0", "RAFTPLUG_CORE": "python"}
    pip = [sys.executable, "-m", "pip", "install", "--quiet", "--no-deps", "--target", target]
    subprocess.run([*pip, *packages], env=os.environ | env, check=True)
    return env | {"PYTHONPATH": str(target)}


class Upgrade:
    """The processes of one run; `stack` ends them.  `releases` has an interpreter and environment for old and new."""

    def __init__(self, stack, directory, releases):
        self.stack, self.directory, self.releases = stack, directory, releases
        self.url = stack.enter_context(EmbeddedServer()).url
        self.clients = {group: stack.enter_context(Client(self.url, group)) for group in GROUPS}
        self.running = {}

    def spawn(self, name, release, *arguments):
        python, env = self.releases[release]
        env = os.environ | env | {f"RAFTPLUG_{key}": str(value) for key, value in SETTINGS.items()}
        with (self.directory / f"{name}.log").open("ab") as log:
            pipe = subprocess.PIPE
            process = subprocess.Popen([python, *arguments], env=env, stdin=pipe, stdout=pipe, stderr=log)
        self.running[name] = self.stack.enter_context(process)
        self.stack.callback(process.kill)

    def start(self, id, release, *more):
        groups = [f"--group={group}={group}" for group in GROUPS]
        options = ["--id", id, "--redis", self.url, "--data-dir", self.directory / id, *groups, *more]
        self.spawn(id, release, "-m", "raftplug", "node", *options)

    def log(self, name):
        return (self.directory / f"{name}.log").read_text()

    def until(self, what, condition):
        deadline = time.monotonic() + TIMEOUT_S
        while not condition():
            for name, process in self.running.items():
                assert process.poll() is None, f"{name} has exited:\n{self.log(name)[-2000:]}"
            assert time.monotonic() < deadline, f"timed out waiting for {what}"
            time.sleep(0.2)

    def applied(self, group):
        rows = {row["id"]: row for row in self.clients[group].status()["nodes"]}
        assert "diverge" not in str(rows), rows
        return [rows.get(id, {}).get("applied") or 0 for id in IDS if id in self.running]

    def advance(self, entries):
        """Wait until all running nodes have applied so many more entries in each group."""
        goals = {group: max(self.applied(group)) + entries for group in GROUPS}
        self.until(f"the indexes {goals}", lambda: all(min(self.applied(group)) >= goals[group] for group in GROUPS))

    def lead(self, id):
        def leads(client):
            return client.transfer_leadership(id, TIMEOUT_S) == client.status()["leader"]

        self.until(f"{id} to lead", lambda: all(map(leads, self.clients.values())))

    def restart(self, id, release, leader):
        """Keep a node down until it needs snapshots from `leader`, and start it with `release`."""
        print(f"{id} restarts with the {release} release, and gets snapshots from {leader}", flush=True)
        process = self.running.pop(id)
        process.terminate()
        assert process.wait(TIMEOUT_S) == 0, self.log(id)
        self.lead(leader)
        self.advance(3 * SNAPSHOT_ENTRIES)
        before = len(self.log(id))
        self.start(id, release)
        self.advance(SNAPSHOT_ENTRIES)
        installed = [line for line in self.log(id)[before:].splitlines() if "snapshot installed" in line]
        assert all(group in str(installed) for group in GROUPS), f"{id} installed only {installed}"

    def run(self):
        for id in IDS:
            self.start(id, "old", "--peers", ",".join(IDS), "--bootstrap")
        self.lead("n1")
        assert self.clients["kv"].info()["protocol"] is None, f"the old nodes are not of release {RELEASE}"
        for release in self.releases:
            self.spawn(release, release, __file__, "--work", self.url, release)
        self.advance(SNAPSHOT_ENTRIES)
        self.restart("n1", "new", leader="n2")
        self.restart("n2", "old", leader="n1")
        self.restart("n2", "new", leader="n3")
        self.restart("n3", "new", leader="n2")
        for client in self.clients.values():
            client.upgrade_protocol(TIMEOUT_S)
        self.restart("n2", "new", leader="n3")
        seen = {}
        for release in self.releases:
            process = self.running.pop(release)
            output, _ = process.communicate(timeout=TIMEOUT_S)
            assert process.returncode == 0, self.log(release)
            seen[release] = json.loads(output)
        self.verify(seen)

    def verify(self, seen):
        store = self.clients["kv"]
        for (name, acknowledged), id in itertools.product(seen.items(), IDS):
            revisions = acknowledged["revisions"]
            assert revisions == sorted(revisions), f"{name} saw a revision go back"
            expected = "".join(f"{number};" for number in range(len(revisions)))
            assert store.read({"op": "get", "key": name}, at=id) == expected, f"{id} lost or doubled appends of {name}"
        revisions, holds, leases = (
            sorted(item for each in seen.values() for item in each[kind]) for kind in ("revisions", "holds", "leases")
        )
        assert len(set(revisions)) == len(revisions) == KV(store).prefix(b"shared")[0].version, "puts lost or doubled"
        assert dict(DistributedDict(store, "dict/")) == {"count": len(revisions)}, "dict updates lost or doubled"
        assert len(set(leases)) == len(leases), "a lease id was granted twice"
        assert [count for count, _ in holds] == list(range(len(holds))), "the lock had two holders"
        assert all(one[1] < two[1] for one, two in itertools.pairwise(holds)), "a fencing token did not grow"
        self.until("the leases to expire", lambda: not KV(store).leases())
        self.advance(0)
        for id in IDS:
            assert "diverge" not in self.log(id) and "Traceback" not in self.log(id), self.log(id)
        print("passed; rounds:", {name: len(each["holds"]) for name, each in seen.items()})
        for client in self.clients.values():
            print(client.info())


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--old-python", help=f"an interpreter that has release {RELEASE} and its plugins")
    parser.add_argument("--work", nargs=2, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.work:
        print(json.dumps(work(*arguments.work)))
        return
    directory = Path(tempfile.mkdtemp(prefix="raftplug-upgrade-"))
    print("logs:", directory, flush=True)
    old = (arguments.old_python, {}) if arguments.old_python else (sys.executable, install_old(directory))
    with ExitStack() as stack:
        Upgrade(stack, directory, {"old": old, "new": (sys.executable, {})}).run()
    shutil.rmtree(directory)


if __name__ == "__main__":
    main()
