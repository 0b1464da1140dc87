"""Tests that use etcd's own programs: `etcdctl` as a client, and `etcd` as the reference for responses."""

import re
import shutil
import signal
import subprocess
from functools import partial

import pytest
from etcd_nodes import etcdctl, etcdctl_command, nodes, running
from etcd_oracle import etcd
from grpc_oracle import compare_seed

from support.dev import dev
from support.manual import section, shown_output
from support.ports import free_ports
from support.waiting import wait_until

missing = pytest.mark.skipif(not (shutil.which("etcdctl") and shutil.which("etcd")), reason="etcd is not installed")
pytestmark = [pytest.mark.process, pytest.mark.server, missing]


@pytest.fixture(scope="module")
def address():
    with nodes() as cluster:
        yield cluster.address


def test_common_etcdctl_commands_work(address):
    run = partial(etcdctl, address)
    lease = run("lease grant 500").split()[1]
    assert run(f"put a 1 --lease {lease}") == "OK\n"
    assert run("txn", 'value("a") = "1"\n\nput b 2\n\n\n').startswith("SUCCESS")
    with running(etcdctl_command(address, "watch b --rev 1")) as watch:
        assert [watch.stdout.readline() for _ in range(3)] == ["PUT\n", "b\n", "2\n"]
    for words, shown in {
        "get a c": "a\n1\nb\n2\n",
        f"lease keep-alive --once {lease}": "TTL(500)",
        f"lease timetolive --keys {lease}": "keys([a])",
        "lease list": lease,
        f"lease revoke {lease}": "revoked",
        "del a c": "1\n",
        "compaction 3": "compacted revision 3",
        "get a --rev 2": "Error: etcdserver: mvcc: required revision has been compacted",
        "member list": f"started, n1, , http://{address}, false",
        "endpoint status": "true, false",
        "endpoint health --cluster": "is healthy",
        "endpoint hashkv": f"{address}, ",
        "lock job echo inside": "inside",
    }.items():
        assert shown in run(words), words


@pytest.mark.slow
def test_the_next_candidate_leads_when_the_first_resigns(address):
    with running(etcdctl_command(address, "elect e one")) as one:
        assert one.stdout.readline().startswith("e/")
        with running(etcdctl_command(address, "elect e two")) as two:
            wait_until(lambda: "two" in etcdctl(address, "get --prefix e/"), "the second candidate")
            one.send_signal(signal.SIGINT)
            assert two.stdout.readline().startswith("e/") and "one" not in etcdctl(address, "get --prefix e/")


@pytest.mark.slow
def test_make_mirror_copies_keys_and_later_changes_from_real_etcd(address):
    with etcd() as source:
        etcdctl(source, "put m/old 1")
        with running(etcdctl_command(source, f"make-mirror {address}")):
            wait_until(lambda: etcdctl(address, "get m/old") == "m/old\n1\n", "the copy")
            etcdctl(source, "put m/new 2")
            etcdctl(source, "del m/old")
            wait_until(lambda: etcdctl(address, "get --prefix m/") == "m/new\n2\n", "the changes")


@pytest.mark.slow
@pytest.mark.every_commit
def test_certificates_and_tokens_are_required(tmp_path):
    words = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -subj /CN=test"
    words += " -addext subjectAltName=IP:127.0.0.1 -keyout key -out pem"
    subprocess.run(words.split(), cwd=tmp_path, check=True, capture_output=True)
    pem, key, tokens = (tmp_path / name for name in ("pem", "key", "tokens"))
    reader, writer = "r" * 16, "w" * 16
    tokens.write_text(f"{reader} read\n{writer} write\n")
    with nodes(options=f"?certificate={pem}&key={key}&clients={pem}&tokens={tokens}") as cluster:
        run = partial(etcdctl, f"https://{cluster.address}")
        assert "Error" in run(f"--cacert {pem} --dial-timeout 1s --command-timeout 1s --user u:{writer} put a 0")
        for words, shown in {
            f"--user u:{writer} put a 1": "OK",
            f"--user u:{reader} put a 2": "permission denied",
            f"--user u:{reader} del a": "permission denied",
            f"--user u:{reader} lease grant 5": "permission denied",
            f"--user u:{reader} get a": "a\n1\n",
            "--user u:wrong get a": "authentication failed",
            "get a": "user name is empty",
        }.items():
            assert shown in run(f"--cacert {pem} --cert {pem} --key {key} {words}"), words


@pytest.mark.slow
def test_responses_to_random_requests_match_those_of_real_etcd():
    assert compare_seed(99, 1_000)["events"] > 100


@pytest.mark.slow
def test_responses_of_a_follower_match_those_of_real_etcd_also_for_serializable_ranges_after_writes():
    assert compare_seed(100, 600)["serializable"] > 100


@pytest.mark.slow
def test_the_quick_start_runs_as_printed():
    address = f"127.0.0.1:{free_ports(1)[0]}"
    script = "".join(re.findall(r"(?s)```sh\n(.*?)```", section("grpc.md")))
    script = script.replace("127.0.0.1:2379", address)
    env = {"ETCDCTL_ENDPOINTS": address, "ETCDCTL_COMMAND_TIMEOUT": "60s"}
    with dev(*re.search(r"raftplug dev (.*)", script)[1].split(), env=env) as cluster:
        assert cluster.shell(script).split() == shown_output(section("grpc.md"))
