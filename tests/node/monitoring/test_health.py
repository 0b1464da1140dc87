"""Conditions that need an operator are reported as problems, with a remedy and an alert, until their cause ends."""

import errno
import io
import os
import re
import socket
import ssl
import subprocess
from pathlib import Path

import pytest

from raftplug import Node, Settings
from raftplug.client.backup import Archive
from raftplug.client.status.merge import merge_status
from raftplug.kit.listener import reload_all
from raftplug.problems import CODES, Problem, fitted, problems_in
from raftplug.transport.certificates import expiries
from support.deployment import IDS, Deployment, Ledger
from support.ports import free_ports
from support.waiting import wait_until

GIB = 1 << 30


def certificate(file, days):
    """Write a key and its certificate; returns the time of expiry, as OpenSSL reads it."""
    command = f"openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -subj /CN=a -days {days}"
    subprocess.run([*command.split(), "-keyout", file, "-out", file], check=True, capture_output=True)
    text = subprocess.check_output(["openssl", "x509", "-noout", "-enddate", "-in", file], text=True)
    return ssl.cert_time_to_seconds(text.strip().partition("=")[2])


def codes(node):
    return {each.code for each in problems_in(node.status())} - {"no_leader"}


def alone(tmp_path, **more):
    more.setdefault("url", f"memory://{os.urandom(8).hex()}")
    return Node("n1", peers=["n1"], data_dir=tmp_path / "n1", state_machine=Ledger(), bootstrap=True, **more)


@pytest.mark.parametrize(
    ("free", "total", "is_low"), [(GIB, 100 * GIB, True), (GIB, 5 * GIB, False), (50 * GIB, 1000 * GIB, False)]
)
def test_disk_nearly_full_is_reported_only_below_both_the_configured_free_space_and_ten_percent(
    tmp_path, monkeypatch, free, total, is_low
):
    sizes = [free, total]
    monkeypatch.setattr(os, "statvfs", lambda path: os.statvfs_result((1, 1, sizes[1], 0, sizes[0], 0, 0, 0, 0, 255)))
    with Deployment(tmp_path, peers=["n1"]) as cluster:
        cluster.start("n1").sleep(3)
        assert cluster.codes("n1") == ({"disk_nearly_full"} if is_low else set())
        assert cluster.client().status()["nodes"][0]["disk"] == {"free": free, "total": total}
        sizes[0] = total
        cluster.sleep(3)
        assert cluster.codes("n1") == set()


@pytest.mark.parametrize(("free", "total", "is_low"), [(99, 1000, True), (100, 1000, False), (10**6, 10**9, False)])
def test_disk_with_few_free_inodes_is_reported(tmp_path, monkeypatch, free, total, is_low):
    monkeypatch.setattr(os, "statvfs", lambda path: os.statvfs_result((1, 1, GIB, GIB, GIB, total, 0, free, 0, 255)))
    with Deployment(tmp_path, peers=["n1"]) as cluster:
        cluster.start("n1").sleep(3)
        assert cluster.nodes["n1"].status()["problems"] == (["the disk has 99 of 1,000 inodes free"] if is_low else [])


@pytest.mark.parametrize("is_idle", [False, True])
def test_disk_stuck_is_reported_until_the_disk_responds(tmp_path, monkeypatch, is_idle):
    with Deployment(tmp_path, peers=["n1"]) as cluster:
        cluster.start("n1").client().propose(1)
        owner, name = (os, "statvfs") if is_idle else (type(cluster.nodes["n1"]._storage), "commit")
        real, answers = getattr(owner, name), cluster.clock.event()
        monkeypatch.setattr(owner, name, lambda *arguments: answers.wait(60) and real(*arguments))
        written = cluster.nodes["n1"].propose(2, timeout=None)
        cluster.sleep(3)
        assert cluster.codes("n1") == set()
        cluster.sleep(4)
        assert cluster.codes("n1") == {"disk_stuck"}
        answers.set()
        cluster.sleep(0.5)
        assert cluster.codes("n1") == set() and written.done()


@pytest.mark.slow
def test_last_backup_time_survives_restarts_and_lost_volumes(tmp_path):
    with Deployment(tmp_path, settings=Settings(max_backup_age_ms=15_000)) as cluster:
        cluster.start().client().propose(1)
        assert cluster.codes("n1") == set()
        cluster.sleep(16)
        assert all(cluster.codes(id) == {"backup_old"} for id in IDS)
        with Archive(io.BytesIO()) as archive:  # Not recorded, because writing the archive may still fail.
            cluster.client().backup(archive)
        cluster.client().backup(io.BytesIO())  # Nor is a stream.
        cluster.client().backup(tmp_path / "drill", record=False)
        assert cluster.client().status()["backup_ms"] is None
        cluster.client().backup(tmp_path / "backup")
        made = cluster.client().status()["backup_ms"]
        assert 0 <= cluster.clock.wall_ms() - made < 1000
        cluster.roll()
        cluster.replace_volume("n2")
        cluster.until(lambda: cluster.has_caught_up("n2"))
        assert all(cluster.nodes[id].status()["backup_ms"] == made for id in IDS)
        assert not any("backup_old" in cluster.codes(id) for id in IDS)
        cluster.sleep((made + 15_500 - cluster.clock.wall_ms()) / 1000)
        assert all("backup_old" in cluster.codes(id) for id in IDS)


def test_backup_is_neither_recorded_nor_expected_without_max_backup_age_ms(tmp_path):
    with Deployment(tmp_path, peers=["n1"]) as cluster:
        cluster.start("n1").client().propose(1)
        cluster.sleep(1)
        last = cluster.nodes["n1"].status()["last"]
        cluster.client().backup(io.BytesIO())
        assert cluster.client().record_backup() is False
        assert cluster.nodes["n1"].status()["last"] == last and cluster.codes("n1") == set()


def test_chain_expires_with_its_earliest_certificate_and_a_ca_bundle_with_its_latest(tmp_path):
    soon, late = certificate(tmp_path / "soon", 2), certificate(tmp_path / "late", 36_500)  # X.509's two date formats.
    both = tmp_path / "both"
    damaged = "-----BEGIN CERTIFICATE-----\nMIIB\n-----END CERTIFICATE-----\n"
    both.write_text((tmp_path / "late").read_text() + damaged + (tmp_path / "soon").read_text())
    assert [each.expires for each in expiries(str(both), str(both))] == [soon, late]


@pytest.mark.slow
@pytest.mark.parametrize("user", ["raftplug_http", "raftplug_tcp"])
def test_certificate_problems_stay_in_the_status_until_a_renewed_certificate_is_reloaded(tmp_path, user):
    pytest.importorskip(user)
    file, [port] = tmp_path / "tls.pem", free_ports(1)
    expires = certificate(file, 2)
    options = {"serve": [f"https://127.0.0.1:{port}?certificate={file}"]}
    if user == "raftplug_tcp":
        options = {"url": f"tcp://127.0.0.1:{port}?certificate={file}&ca={file}"}
    with alone(tmp_path, **options) as node, alone(tmp_path / "other") as other:
        wait_until(lambda: codes(node) == {"certificate_expiring"}, "the warning")
        assert node.status()["certificates"] == [{"file": str(file), "expires": expires}]
        file.write_text("half written")
        assert len(reload_all()) == 1
        assert codes(node) == {"certificate_expiring", "reload_failed"} and codes(other) == set()
        expires = certificate(file, 90)
        assert reload_all() == [] and codes(node) == set()
        node._loop.health._wall_ms = lambda: 1000 * expires
        assert codes(node) == {"certificate_expired"}


@pytest.mark.slow
def test_service_that_cannot_bind_or_accept_is_reported_as_a_problem(tmp_path, monkeypatch):
    pytest.importorskip("raftplug_http")

    def exhausted(self):
        raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))

    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = taken.getsockname()
        with alone(tmp_path, serve=[f"http://127.0.0.1:{address[1]}"]) as node:
            wait_until(lambda: codes(node) == {"service_down"}, "the port in use")
            taken.close()
            wait_until(lambda: any(each._listening for each in list(node._reporters)), "the service's socket")
            monkeypatch.setattr(socket.socket, "accept", exhausted)
            with socket.create_connection(address):
                wait_until(lambda: codes(node) == {"connections_refused"}, "the refusal")


@pytest.mark.parametrize("transport", ["tcp", "memory", None])
def test_problem_remedies_omit_advice_that_does_not_apply_to_the_transport_or_to_auto_join(transport):
    usual = [Problem(code, "") for code in CODES if not code.startswith("redis_")]
    remedies = [each.remedy for each in fitted(usual, {"transport": transport, "auto_join": True})]
    remedies = [each.partition("If its host is lost")[0] for each in remedies]  # Only the operator removes an id.
    assert [each for each in remedies if re.search("Redis|members replace|set auto_join", each)] == []


@pytest.mark.parametrize(
    ("row", "advice"),
    [
        ({"peers": [[2, 9, True]], "auto_join": False}, "members replace"),
        ({"peers": [[2, 9, True]], "auto_join": True}, "rejoins automatically"),
        ({"peers": [[2, 9, True]], "auto_join": True}, "members replace"),
        ({"peers": [[2, 9, True]], "auto_join": True, "voters": [1, 2]}, "Lost quorum"),
        ({"peers": [[2, 9, False]], "transport": "redis"}, "Redis"),
        ({"peers": [[2, 9, False]], "transport": "tcp"}, "advertise"),
    ],
)
def test_remedy_for_an_unresponsive_node_depends_on_what_the_other_nodes_report(row, advice):
    silent = merge_status("g", {id: {"voters": [1, 2, 3], **row} for id in (1, 3)}, {2})["nodes"][1]
    assert advice in problems_in(silent)[0].remedy


@pytest.mark.parametrize("voters", [[1, 2, 3], [1, 2]], ids=["quorum", "no quorum"])
@pytest.mark.parametrize("auto_join", [False, True])
def test_node_down_remedy_suggests_checking_for_a_partition_before_restarting_the_node(auto_join, voters):
    row = {"voters": voters, "peers": [[2, 9, True]], "auto_join": auto_join}
    (problem,) = problems_in(merge_status("g", dict.fromkeys((1, 3), row), {2})["nodes"][1])
    assert problem.code == "node_down"
    assert re.match(
        r"If the node is still running, it is cut off: .*`raftplug doctor`.* Otherwise restart it", problem.remedy
    )


def test_every_problem_code_matches_exactly_one_alert_rule():
    text = (Path(__file__).parents[3] / "deploy" / "alerts.yaml").read_text()
    selectors = re.findall(r"raftplug_problem\{(.*?)\}", re.sub(r"unless .*", "", text), re.DOTALL)
    matchers = [re.findall(r'code(=~|!~|=)"(.*?)"', each) for each in selectors]
    named = {code for each in matchers for _, codes in each for code in codes.split("|")}
    assert named <= CODES.keys()
    for code in (*CODES, *named, "of_a_plugin"):
        count = sum(all((code in codes.split("|")) != (op == "!~") for op, codes in each) for each in matchers)
        count += code in ("voter_dead", "voter_unreachable") and "raftplug_reachable_voters < raftplug_voters" in text
        assert count == 1, code
