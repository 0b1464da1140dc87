"""The manual's operating procedures, pasted into a shell, on the production setup of `support.production`.

A procedure that moves or creates a directory runs twice in a row, since its second run finds what the first one left.
The restore drill, "After a mistake" and the procedures for containers have separate modules.
"""

import re
import signal

import pytest
from raftplug_kv import KV

from support.keys import CLUSTER_KEY, NEXT_KEY
from support.manual import section
from support.pages import DOCS
from support.processes import PATIENCE_S, PEERS, invoke, succeeded
from support.production import Production
from support.waiting import wait_until

pytestmark = [pytest.mark.process, pytest.mark.slow]

GROUPS = ("default", "primitives")
RESTORE = section("backup.md", "Restore")


def blocks(text):
    return re.findall(r"(?s)```sh\n(.*?)```", text)


def inline(text, start):
    """The first command in a text's prose that begins with `start`."""
    return re.search(rf"`({re.escape(start)}[^`]*)`", text)[1]


def on(id, script):
    """Adapt lines that the manual shows for n1 to another host."""
    return re.sub(r"\bn1\b", id, script)


class Operator(Production):
    def put(self, color, **options):
        with self.connect(**options) as client:
            KV(client, PATIENCE_S).put(b"color", color.encode())

    def color(self, **options):
        with self.connect(**options) as client:
            return KV(client, PATIENCE_S).get(b"color").decode()

    def follow(self, *scripts, host="n1"):
        return "".join(succeeded(self.paste(script, host)).stdout for script in scripts)

    def settle(self):
        """Wait until the running nodes are the voters of each group, and have all of its log."""

        def is_settled(client):
            for id, node in self.nodes.items():
                assert node.process.poll() is None, f"{id}: {node.stderr()}"
            members = {role: sorted(ids) for role, ids in client.members(PATIENCE_S).items() if ids}
            rows = [row for row in client.status()["nodes"] if row["id"] in self.nodes]
            is_level = len(rows) == len(self.nodes) and len({row["applied"] for row in rows}) == 1
            return members == {"voters": sorted(self.nodes)} and is_level and rows[0]["applied"]

        for node in self.nodes.values():
            node.wait_for_line(": node of ")
        for group in GROUPS:
            with self.connect(group) as client:
                wait_until(lambda: is_settled(client), f"the voters of {group} are {sorted(self.nodes)}")

    def move_away(self, *ids):
        """Follow step 1 of a restore.  Returns the new name of each data directory, as the step prints it."""
        names = {id: re.search(rf"{id}\.old-\w+", self.follow(blocks(RESTORE)[0], host=id))[0] for id in ids}
        for name in names.values():
            assert (self.root / name / "raftplug.journal").exists()
        return names

    def restore(self):
        """Restore all.backup, and start the nodes with the printed command.  Returns the old directories' names."""
        self.stop()
        old = self.move_away(*PEERS)
        printed = {id: self.follow(on(id, blocks(RESTORE)[1])) for id in PEERS}
        for id in PEERS:
            self.launch(id, printed[id].rpartition("start it: ")[2])
        self.settle()
        return old

    def undo(self, old):
        """Follow "Undoing a restore".  `old` names the chosen directory of each host that has one."""
        self.stop()
        script = blocks(RESTORE)[-1]
        for id, name in old.items():
            self.launch(id, re.sub(r"data\.old-\w+", name, on(id, script)))
        self.settle_leaders()
        for id in set(PEERS) - set(old):
            self.follow(script.partition(" &&")[0], host=id)
            self.start(id)
        self.settle()

    def settle_leaders(self):
        for node in self.nodes.values():
            node.wait_for_line(": node of ")
        for group in GROUPS:
            with self.connect(group) as client:
                client.members(PATIENCE_S)


@pytest.fixture
def site(tmp_path):
    with Operator(tmp_path) as site:
        site.start()
        site.settle()
        site.put("blue")
        yield site


@pytest.mark.every_commit
def test_undoing_a_second_restore_brings_back_the_data_from_just_before_it(site):
    site.follow(blocks(section("backup.md", "Backup"))[0])
    for color in ("before the first restore", "before the second restore"):
        site.put(color)
        old = site.restore()
        assert site.color() == "blue"
    assert old == {id: max(path.name for path in site.root.glob(f"{id}.old-*")) for id in PEERS}
    site.undo(old)
    assert site.color() == "before the second restore"

    site.put("before the third restore")
    site.undo(site.restore())
    assert site.color() == "before the third restore"
    assert not [*site.root.glob("n?*/n?*")]


def test_restore_to_a_point_in_time_works_twice(site):
    text = section("backup.md", "Restore to a point in time")
    for color in ("green", "red"):
        site.run("backup", str(site.root / "all.backup"), "--force")
        site.put(color)
        site.put("mistake")
        site.settle()
        site.stop()
        (cluster, *_) = sorted((site.root / "archive").iterdir(), key=lambda path: -path.stat().st_mtime)
        log = succeeded(invoke("log", str(cluster), "--group", "default")).stdout
        time = re.search(r"(?m)^ *\d+ +(\S+) .*mistake", log)[1]
        site.move_away(*PEERS)
        site.follow(blocks(text)[0].replace("14:05", time))
        site.follow(*(inline(text, "raftplug restore past.backup").replace("n2", id) for id in ("n2", "n3")))
        site.start()
        site.settle()
        assert site.color() == color


def test_recovery_from_a_lost_quorum_works_twice_and_can_be_undone(site):
    for color in ("green", "red"):
        site.put(color)
        site.settle()
        for id in ("n2", "n3"):
            site.nodes.pop(id).end()
        back_up, recover = blocks(section("recovery.md", "Lost quorum"))
        site.follow(back_up)
        site.stop()
        site.follow(recover)
        site.start("n1")
        site.settle()
        old = site.move_away("n2", "n3")
        site.start("n2", "n3")
        site.settle()
        assert site.color() == color
    site.put("after the recovery")
    site.undo(old)
    assert site.color() == "red"


def test_replacing_a_data_directory_twice_keeps_both_old_directories(site):
    (script,) = blocks(section("membership.md", "Replace a data directory"))
    for color in ("green", "red"):
        site.stop("n2")
        site.put(color)
        site.launch("n2", script)
        site.settle()
        with site.connect() as client:
            wait_until(lambda: client.transfer_leadership("n2", PATIENCE_S) == "n2", "n2 leads")
        assert site.color() == color
    assert len([*site.root.glob("n2.old*/raftplug.journal")]) == 2


def test_hosts_can_be_replaced_added_and_removed(site):
    start, replace, _ = blocks(section("membership.md", "Replace a host"))
    site.launch("n4", start).wait_for_line(": node of ")
    site.follow(replace)
    assert site.nodes.pop("n1").wait() == 0
    site.settle()
    site.start("n5")
    site.settle()
    site.follow(blocks(section("membership.md", "Change members"))[1])
    assert [site.nodes.pop(id).wait() for id in ("n5", "n4")] == [0, 0]
    site.settle()
    assert site.color() == "blue"


@pytest.mark.parametrize(
    "text",
    [
        pytest.param(section("recovery.md", "Conflicting clusters"), id="conflicting-clusters"),
        pytest.param(section("recovery.md", "Two logs of one group"), id="two-logs"),
        pytest.param((DOCS / "details/commands/groups.inc").read_text(), id="groups-on-different-nodes"),
    ],
)
def test_a_cluster_can_be_backed_up_under_the_prefix_that_the_manual_suggests(site, text):
    prefix = re.search(r"prefix,\s+such\s+as\s+`(?:--prefix )?(.*?)`", text)[1]
    site.stop()
    site.start(options=f"--prefix {prefix}")
    site.put("green", prefix=prefix)
    site.follow(f"raftplug backup a.backup --prefix {prefix} --group default")
    site.stop()
    site.start()
    assert site.color() == "green"


def test_client_keys_and_backup_commands_work_as_documented(site):
    site.follow(*blocks(section("operations.md", "Connect a program")))
    assert site.color(key=(site.root / "web.key").read_text().strip()) == "blue"
    site.follow(*blocks(section("security.md", "Client keys")))
    backup = section("backup.md", "Backup")
    for _ in range(2):
        site.follow(blocks(backup)[1])


def test_status_and_doctor_find_no_problem_in_the_production_setup(site):
    (site.root / "cluster.key").chmod(0o600)  # As `raftplug key` creates it.
    assert "3 of 3 up" in site.follow(blocks(section("troubleshooting.md", "Find the problem"))[0])


def test_the_cluster_key_can_be_rotated_without_a_restart(site):
    steps = re.findall(r"(?m)^\d\. `((?:old|new|,)+)`$", section("security.md", "Cluster key"))
    assert len(steps) == 3
    for step in steps:
        key = step.replace("old", CLUSTER_KEY).replace("new", NEXT_KEY)
        (site.root / "cluster.key").write_text(key)
        for node in site.nodes.values():
            count = node.stderr().count("reloaded")
            node.process.send_signal(signal.SIGHUP)
            wait_until(lambda: node.stderr().count("reloaded") > count, "the node reloads its key")  # noqa: B023
        site.put(step, key=key)
    assert site.color(key=NEXT_KEY) == "new"


def test_group_can_be_added_and_removed_as_documented(site):
    text = section("groups.md", "Adding and removing groups")
    before = site.file.read_text()
    for configuration in (before + inline(text, "flags = "), before):
        site.file.write_text(configuration)
        for id in PEERS:
            site.stop(id)
            site.start(id)
            site.settle()
        if configuration != before:
            site.put("green", group="flags")
    site.follow(inline(text, "raftplug groups remove"))
    assert re.search(r"flags .*removed", site.run("groups", "list"))
