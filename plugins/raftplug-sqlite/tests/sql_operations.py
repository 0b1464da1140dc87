"""Tests a disk that really fills up, and the upgrade steps of docs/reference/sqlite.md with two SQLite versions.

python plugins/raftplug-sqlite/tests/sql_operations.py

Needs `unshare`, to mount a tmpfs in a private mount namespace, and pip, to fetch the earlier apsw.
"""

import os
import signal
import subprocess
import sys
import tempfile
from pathlib import Path
from unittest.mock import patch

import apsw
from raftplug_sqlite import connect

from raftplug.testing import NodeProcesses

sys.path.append(str(Path(__file__).parents[3] / "tests"))

from support.waiting import wait_until

EARLIER = "3.54.1"
INSERT = "INSERT INTO t VALUES(sqlite_version(), randomblob(100000))"


def check_rows(cluster, ids, expected):
    query = {"op": "query", "sql": "SELECT v, count(*) FROM t GROUP BY v", "parameters": [], "steps": 10**8}
    for id in ids:
        assert dict(cluster.client.read(query, 60, at=id)["rows"]) == expected, id


def problems_of(cluster, id):
    return next(node["problems"] for node in cluster.client.status()["nodes"] if node["id"] == id)


def full_disk():
    with NodeProcesses("sqlite") as cluster:
        small, db = cluster.directory / "n4", connect(cluster.client, autocommit=True)
        small.mkdir()
        subprocess.check_call(["mount", "-t", "tmpfs", "-o", "size=60m", "tmpfs", small])
        cluster.callback(subprocess.check_call, ["umount", small])
        cluster.start("n4", "--auto-join")
        cluster.client.wait_for_voter("n4")
        cluster.client.transfer_leadership("n4")
        db.execute("CREATE TABLE t(v, data)")
        for _ in range(700):
            db.execute(INSERT)
        print(cluster.nodes["n4"].wait_for_line("disk is full"))
        check_rows(cluster, ("n1", "n2", "n3"), {apsw.sqlite_lib_version(): 700})
        subprocess.check_call(["mount", "-o", "remount,size=600m", small])
        wait_until(lambda: not problems_of(cluster, "n4"), "n4 resumes by itself")
        check_rows(cluster, cluster.nodes, {apsw.sqlite_lib_version(): 700})


def restart_each(cluster, *options):
    for id in cluster.nodes:
        cluster.client.snapshot(id)
    for id, node in cluster.nodes.items():
        assert node.end(signal.SIGTERM) == 0, node.stderr()
        cluster.start(id, *options)
        cluster.client.read({"op": "turn", "ticket": 0}, 60, at=id)


def upgrade(site):
    subprocess.check_call([sys.executable, "-m", "pip", "install", "-q", "--target", site, f"apsw=={EARLIER}.*"])
    with patch.dict(os.environ, PYTHONPATH=site), NodeProcesses("sqlite") as cluster:
        del os.environ["PYTHONPATH"]
        db = connect(cluster.client, autocommit=True)
        db.execute("CREATE TABLE t(v, data)")
        db.execute(INSERT)
        check_rows(cluster, cluster.nodes, {EARLIER: 1})
        restart_each(cluster, "--machine-option", f"accept_sqlite={EARLIER}")
        db.execute(INSERT)
        check_rows(cluster, cluster.nodes, {EARLIER: 1, apsw.sqlite_lib_version(): 1})
        restart_each(cluster)
        db.execute(INSERT)
        check_rows(cluster, cluster.nodes, {EARLIER: 1, apsw.sqlite_lib_version(): 2})
        cluster.nodes["n1"].end()
        os.environ["PYTHONPATH"] = site
        cluster.start("n1")
        assert wait_until(cluster.nodes["n1"].process.poll, "the refusal of a downgrade")
        print(cluster.nodes["n1"].wait_for_line("new version"))


if __name__ == "__main__":
    if sys.argv[1:] == ["--inside"]:
        full_disk()
    else:
        subprocess.check_call(["unshare", "--map-root-user", "--mount", sys.executable, __file__, "--inside"])
        with tempfile.TemporaryDirectory() as directory:
            upgrade(directory)
