"""Runs the commands of the manual's page "After a mistake" in a shell.

All tests share a three-node `production` cluster, which must keep the writes made after each mistake.
"""

import os
import re
import shlex
import signal
import subprocess
import sys
from contextlib import ExitStack, suppress
from datetime import datetime

import pytest
from raftplug_kv import KV

from raftplug import Client
from raftplug.testing import Process
from support.keys import CLUSTER_KEY
from support.manual import section
from support.processes import PATIENCE_S, PEERS, invoke, path_with, succeeded
from support.production import restricted_redis
from support.shells import typed
from support.waiting import wait_until

pytestmark = [pytest.mark.process, pytest.mark.slow, pytest.mark.every_commit]

PAGE = "after-a-mistake.md"
GROUPS = ("default", "shop", "wallets")
CONFIGURATION = """
[raftplug]
cluster = "prod"
peers = ["n1", "n2", "n3"]
bootstrap = true
data_dir = "${id}"
redis_file = "redis.url"
key_file = "cluster.key"
groups = {default = "kv", shop = "sqlite", wallets = "wallets:Wallets"}
"""
WALLETS = """
import raftplug

class Wallet(raftplug.Replicated):
    def __init__(self):
        self.balance = 0

    @raftplug.replicated
    def credit(self, amount):
        self.balance += amount

    @raftplug.replicated
    def debit(self, amount):
        self.balance -= amount

Wallets = raftplug.keyed(Wallet)
"""


def release(directory, source):
    directory.mkdir()
    (directory / "wallets.py").write_text(source)
    return path_with(directory)


class Production(ExitStack):
    """Three nodes that share an archive, and an operator's shell."""

    def __init__(self, root, url):
        super().__init__()
        self.root = root
        self.url = url
        self.archive = str(root / "archive")
        self.good = release(root / "good", WALLETS)
        self.bad = release(root / "bad", WALLETS.replace("-= amount", "-= 2 * amount"))
        self.config = {"RAFTPLUG_CONFIG": str(root / "raftplug.toml")}
        self.nodes = []
        (root / "raftplug.toml").write_text(f"{CONFIGURATION}archive_dir = '{self.archive}'")
        (root / "redis.url").write_text(url)
        (root / "cluster.key").write_text(CLUSTER_KEY)
        (past,) = re.findall(r"(?s)```toml\n(.*?)```", section(PAGE, "A dropped table"))
        (root / "past.toml").write_text(past.replace("/etc/raftplug", str(root)))

    def deploy(self, code):
        for node in self.nodes:
            assert node.end(signal.SIGTERM) == 0
        self.nodes = [Process(self.root / "logs", "node", "--id", id, PYTHONPATH=code, **self.config) for id in PEERS]
        for node in self.nodes:
            self.callback(node.end)
        for node in self.nodes:
            node.wait_for_line(": node of ")

    def client(self, group):
        return self.enter_context(Client(self.url, group, key=CLUSTER_KEY))

    def run(self, *words):
        return succeeded(invoke(*words, **self.config)).stdout

    def back_up(self):
        self.run("backup", str(self.root / "night.backup"), "--force")
        pruned = self.run("prune", str(self.root / "night.backup"))
        assert re.findall(r"(?m)^group (\w+):", pruned) == sorted(GROUPS)

    def archived(self, group, text):
        """Wait until an archived entry contains `text`, and return its index."""
        self.run("snapshot", "--group", group)  # This avoids waiting for the archive's timer.
        pattern = rf"(?m)^ *(\d+) .*{re.escape(text)}"
        return wait_until(lambda: re.search(pattern, invoke("log", self.archive, "--group", group).stdout), text)[1]

    def follow(self, title, actual):
        """Run a section's commands with the substitutions in `actual`, and compare their output with the page."""
        blocks = re.findall(r"(?s)```(console|sh)\n(.*?)```", section(PAGE, title).replace("\\\n", ""))
        transcript = "".join(text for language, text in blocks if language == "console")
        printed = self.paste("".join(typed(*block) for block in blocks), actual)
        for line in re.findall(r"(?m)^[^$].*", transcript):
            without_place = re.sub(r"^ *\d+  2026\S+", "…", line)
            assert re.search(re.escape(without_place).replace("…", ".*"), printed), printed
        assert [node.process.poll() for node in self.nodes] == [None] * 3
        assert len(os.listdir(self.archive)) == 1, "the copy has written to production's archive"
        assert not (self.root / "past").exists()

    def paste(self, script, actual=()):
        """Run lines of the page with the substitutions in `actual`, and return their output."""
        actual = {**dict(actual), "/var/lib/raftplug/archive": shlex.quote(self.archive)}
        actual["raftplug "] = f"{shlex.quote(sys.executable)} -m raftplug "
        script = re.sub("|".join(actual), lambda word: actual[word[0]], script)
        environment = {**os.environ, **self.config, "PYTHONPATH": self.good}
        with open(self.root / "shell.out", "w+") as out:
            command = ["bash", "-e", "-o", "pipefail", "-c", script]
            shell = subprocess.Popen(command, cwd=self.root, env=environment, stdout=out, process_group=0)
            try:
                assert shell.wait(4 * PATIENCE_S) == 0
            finally:
                with suppress(ProcessLookupError):
                    os.killpg(shell.pid, signal.SIGKILL)
            out.seek(0)
            return out.read()


@pytest.fixture(scope="module")
def production(tmp_path_factory):
    pytest.importorskip("raftplug_sqlite")
    root = tmp_path_factory.mktemp("production")
    with restricted_redis(root) as server, Production(root, server.url) as production:
        production.deploy(production.good)
        for group in GROUPS:
            production.client(group).members(PATIENCE_S)
            production.archived(group, "")
        yield production


def now():
    return datetime.now().astimezone().isoformat()


def test_documented_steps_recover_a_deleted_kv_prefix_and_keep_a_newer_value(production):
    kv = KV(production.client("default"), PATIENCE_S)
    kv.put(b"cfg/color", b"blue")
    kv.put(b"cfg/size", b"large")
    production.run("kv", "del", "cfg/", "--all")
    kv.put(b"cfg/size", b"small")
    production.follow("A deleted prefix", {"kv watch": "kv watch --count 5"})  # In place of Ctrl-C.
    assert {each.key: each.value for each in kv.scan()} == {b"cfg/color": b"blue", b"cfg/size": b"small"}

    kv.compact(3)
    (status,) = re.findall(r"`raftplug (read .*?)`", section(PAGE, "A deleted prefix"))
    assert '"compacted": 3' in production.run(*shlex.split(status))


def test_documented_steps_recover_a_dropped_table_and_keep_later_rows_of_other_tables(production):
    def sql(*statements):
        return production.run("sql", "--group", "shop", *statements).split()

    sql("CREATE TABLE orders (item)", "CREATE TABLE visits (page)", "INSERT INTO orders VALUES ('saw')")
    sql("CREATE INDEX by_item ON orders (item)")
    production.back_up()
    sql("INSERT INTO orders VALUES ('axe')")
    sql("CREATE TRIGGER noted AFTER INSERT ON orders BEGIN INSERT INTO visits VALUES ('order'); END")
    since = now()
    sql("DROP TABLE orders")
    sql("INSERT INTO visits VALUES ('later')")
    production.follow("A dropped table", {"14:00": since, "1207": production.archived("shop", "DROP TABLE")})
    assert sql("SELECT group_concat(item) FROM (SELECT item FROM orders ORDER BY 1)")[-1] == "axe,saw"
    assert sql("SELECT group_concat(page) FROM visits")[-1] == "later"
    assert {"by_item", "noted"} < set(sql("SELECT name FROM sqlite_master"))

    sql("DELETE FROM orders WHERE item = 'axe'")
    copy, insert = re.findall(r"`((?:CREATE|INSERT) .*?)`", section(PAGE, "A dropped table"))
    again = f"{shlex.quote(sys.executable)} -m raftplug sql dump orders.sql --table lost"
    changes = {"dump orders.sql --table orders": f"'{copy}' --config past.toml --group shop; {again}"}
    production.follow("A dropped table", {"14:00": since, "1207": production.archived("shop", "DELETE"), **changes})
    sql(insert.replace("…", "item = 'axe'"))
    assert sql("SELECT group_concat(item) FROM (SELECT item FROM orders ORDER BY 1)")[-1] == "axe,saw"


def test_documented_steps_correct_a_debit_that_a_bad_deployment_doubled(production):
    client = production.client("wallets")

    def call(key, *call):
        client.propose({"key": key, "call": list(call)}, PATIENCE_S)

    call("alice", "credit", 120)
    production.back_up()
    call("alice", "debit", 20)
    call("bob", "credit", 50)
    production.deploy(production.bad)
    call("alice", "debit", 10)
    production.deploy(production.good)
    call("alice", "credit", 5)
    call("bob", "credit", 7)
    production.follow("A bad deployment", {})
    assert re.findall(r"\d+", production.run("objects", "export", "--group", "wallets")) == ["95", "57"]

    (replay,) = re.findall(r"(?s)```sh\n(.*?)```", section(PAGE, "A bad deployment"))
    call("bob", "credit", 1)
    production.paste(replay)  # The second run must replace the first one's result.
    replayed = production.run(
        "objects", "export", "--backup", str(production.root / "right.backup"), "--group", "wallets"
    )
    assert re.findall(r"\d+", replayed) == ["95", "58"]


def test_snapshot_erase_warns_that_the_archive_was_not_erased(production):
    done = succeeded(invoke("snapshot", "--group", "wallets", "--erase", "carol", "--json", **production.config))
    assert "the archive was not erased" in done.stderr
    assert all(f"{production.archive} on {id}" in done.stderr for id in PEERS)
    assert done.stdout.count(production.archive) == 3
