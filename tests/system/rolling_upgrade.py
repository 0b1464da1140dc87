"""Upgrades a cluster with every kind of state machine from the previous release, under load from old and new clients.

    python tests/system/rolling_upgrade.py [--old-python PATH] [--only RUN ...]

The runs `SIGTERM` and `SIGKILL` stop one node at a time with that signal.  Each of the first two nodes leads with the
new release, and is rolled back once.  The run `crash` kills all nodes at once, and starts them with the new release.
Each stop comes during a month's end, while the timers of many keyed objects are due.

The script exits with 0 if no call failed, no write or invoice was lost or doubled, no replica diverged, and every
group reached the new protocol, but only with the last node.  Otherwise it keeps the logs.  Without --old-python the old
release is installed from the git history into a temporary directory, with the Python core.
"""

import argparse
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from contextlib import closing
from functools import partial
from pathlib import Path

import raftplug
from raftplug import Client
from raftplug.base.version import VERSION
from raftplug.testing import NodeProcesses

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from support.earlier_releases import IDS, install_old
from support.upgrade_load import GROUPS, MONTH_S, TIMEOUT_S, Account, month_at
from support.waiting import wait_until

TESTS = Path(__file__).resolve().parents[1]
OLD_COMMIT, NEW_PROTOCOL = "e10f158", 10
KEYS = [str(number) for number in range(3_000)]
RUNS = ("SIGTERM", "SIGKILL", "crash")
WORK = "import sys; from support.upgrade_load import work; work(*sys.argv[1:])"


class Upgrade(NodeProcesses):
    """Three nodes and two clients, which are named after their releases.

    `releases` maps "old" and "new" to an interpreter and its environment.
    """

    def __init__(self, directory, releases):
        super().__init__("kv", (), directory=directory)
        self.releases, self.clients = releases, {}
        self.stops = []  # The times at which nodes were stopped.

    def spawn(self, name, release, *arguments):
        python, own = self.releases[release]
        path = os.pathsep.join(filter(None, [own.get("PYTHONPATH"), str(TESTS)]))
        environment = own | {"PYTHONPATH": path, "RAFTPLUG_SNAPSHOT_ENTRIES": "200"}
        process = self.launch(name, *arguments, program=[python, "-P"], stdin=subprocess.PIPE, **environment)
        self.callback(process.process.stdin.close)

    def run(self, release, *ids):
        groups = [f"--group={name}={group.machine}" for name, group in GROUPS.items()]
        for id in ids:
            directory = self.directory / id
            first = [] if directory.exists() else ["--peers", ",".join(IDS), "--bootstrap"]
            node = ["node", "--id", id, "--url", self.url, "--data-dir", str(directory), *groups, *first]
            self.spawn(id, release, "-m", "raftplug", *node)
        self.wait_for(*ids)

    def until(self, condition, what):
        def holds():
            for name, each in self.nodes.items():
                log = self.log(name)
                is_sound = each.process.poll() is None and "Traceback" not in log and "diverge" not in log
                assert is_sound, f"{name}: {log[-3000:]}"
            return condition()

        wait_until(holds, what, partial(time.sleep, 0.5), timeout=TIMEOUT_S)

    def applied(self, client):
        rows = {row["id"]: row for row in client.status()["nodes"]}
        return [rows.get(id, {}).get("applied") or 0 for id in IDS]

    def advance(self):
        """Wait until all nodes have applied more entries in each group."""
        goals = {client: max(self.applied(client)) + 30 for client in self.clients.values()}
        self.until(lambda: all(min(self.applied(client)) >= goal for client, goal in goals.items()), "more entries")

    def protocols(self):
        return {client.status()["protocol"] for client in self.clients.values()}

    def begin(self):
        self.run("old", *IDS)
        self.clients = {group: self.enter_context(Client(self.url, group)) for group in GROUPS}
        self.on_each_account(Account.open)
        for release in self.releases:
            self.spawn(release, release, "-c", WORK, self.url, release)
        self.advance()
        assert VERSION not in {row["version"] for row in self.clients["kv"].status()["nodes"]}, "wrong release"

    def reinstall(self, id, release, how):
        """Restart a node that leads every group with `release`."""
        print(f"    {id} restarts with the {release} release", flush=True)
        self.lead(id)
        assert NEW_PROTOCOL not in self.protocols()
        self.await_months_end()
        assert self.nodes.pop(id).end(how) == (0 if how == signal.SIGTERM else -how), self.log(id)
        self.run(release, id)
        self.advance()

    def lead(self, id):
        for client in self.clients.values():
            client.transfer_leadership(id, TIMEOUT_S)
        self.advance()

    def roll(self, how):
        for id in IDS[:-1]:
            for release in ("new", "old", "new"):
                self.reinstall(id, release, how)
        self.reinstall(IDS[-1], "new", how)

    def crash(self):
        self.await_months_end()
        self.kill(*IDS)
        self.run("new", *IDS)

    def await_months_end(self):
        """Return just after the timers of all accounts have fallen due.  The caller then stops a node."""
        time.sleep(-time.time() % MONTH_S + 0.05)
        self.stops.append(time.time())

    def audit_accounts(self):
        closings = dict(zip(KEYS, self.on_each_account(Account.cancel), strict=True))
        for key, months in closings.items():
            assert list(months) == list(range(min(months), max(months) + 1)), f"account {key} has closed {months}"
        invoices = Counter()
        with closing(raftplug.outbox(self.accounts(), lease=TIMEOUT_S)) as outbox:
            while batch := outbox.receive_batch(1_000, timeout=0):
                invoices.update((message.key, message.body) for message in batch)
                outbox.ack_batch(batch)
        assert invoices == Counter((key, month) for key, months in closings.items() for month in months)
        due = [sum(months[month_at(stop) - 1] > stop for months in closings.values()) for stop in self.stops]
        assert all(due), f"a node has stopped only after the month's end: {due}"
        print(f"    {len(invoices)} invoices are stored once; timers that were due at each stop: {due}", flush=True)

    def accounts(self):
        return raftplug.objects(Account, self.clients["accounts"], TIMEOUT_S)

    def on_each_account(self, method):
        results = self.accounts().call_many(*(raftplug.Call(key, method) for key in KEYS))
        assert [each for each in results if isinstance(each, Exception)] == []
        return results

    def stop_client(self, release):
        """Return the number of its acknowledged writes to each group."""
        worker = self.nodes.pop(release)
        worker.process.stdin.close()
        assert worker.process.wait(TIMEOUT_S) == 0, worker.stderr()
        return json.loads(worker.stdout())

    def finish(self):
        self.until(lambda: self.protocols() == {NEW_PROTOCOL}, "the new protocol")
        self.advance()
        acknowledged = {release: self.stop_client(release) for release in self.releases}
        self.audit_accounts()
        for release, counts in acknowledged.items():
            for group, count in counts.items():
                found = GROUPS[group].read(self.clients[group], release)
                assert count and found == list(range(count)), f"{group} has {found} of {count} {release} writes"
            print(f"    each write of the {release} client is stored once: {counts}", flush=True)
        self.until(lambda: all(len(set(self.applied(each))) == 1 for each in self.clients.values()), "equal replicas")


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--old-python", help="an interpreter that has the previous release and its plugins")
    parser.add_argument("--only", nargs="+", choices=RUNS, default=RUNS, metavar="RUN", help=", ".join(RUNS))
    arguments = parser.parse_args()
    for name in [name for name in os.environ if name.startswith("RAFTPLUG_") and name != "RAFTPLUG_CORE"]:
        del os.environ[name]  # They might name a real cluster.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    directory, python = Path(tempfile.mkdtemp(prefix="raftplug-upgrade-")), arguments.old_python
    old = (python, {}) if python else (sys.executable, install_old(directory, OLD_COMMIT))
    for run in arguments.only:
        print(f"{run}; logs in {directory / run}", flush=True)
        (directory / run).mkdir()
        with Upgrade(directory / run, {"old": old, "new": (sys.executable, {})}) as cluster:
            cluster.begin()
            if run == "crash":
                cluster.crash()
            else:
                cluster.roll(signal.Signals[run])
            cluster.finish()
    shutil.rmtree(directory)
    print("passed")


if __name__ == "__main__":
    main()
