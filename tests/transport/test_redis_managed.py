"""Restricted or shared Redis servers: what `raftplug doctor` reports, and that key eviction loses no write."""

import contextlib
import json

import pytest
import redis

from raftplug import Client, Node
from raftplug.transport.embedded_server import EmbeddedServer
from raftplug.transport.redis import reads, trial
from support import servers, shapes
from support.processes import invoke

start_server, start_redis_cluster = servers.start_server, servers.start_redis_cluster


def doctor(url):
    """The exit code, and the checks of the server that are not "ok"."""
    done = invoke("doctor", "--json", "--redis", url)
    checks = json.loads(done.stdout.splitlines()[-1])["checks"]
    own = [each["check"] for each in checks].index("cluster key")
    found = {each["check"]: f"{each['result']} {each['found']}" for each in checks[:own] if each["result"] != "ok"}
    return done.returncode, {name: text for name, text in found.items() if not text.startswith("note reachable")}


@pytest.fixture
def impatient(monkeypatch):
    monkeypatch.setattr(trial, "_PROBLEM_S", 0.5)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        ("--maxmemory 1", "out of memory"),
        ("--min-replicas-to-write 1", "too few replicas"),
        ("--rename-command XREAD other", "XREAD"),
        ("--rename-command XADD other", "XADD"),
        ("--user default on nopass +@all ~raftplug:{~* ~raftplug:directory", "permission denied"),
        ("--replicaof 127.0.0.1 PRIMARY", "read-only"),
    ],
)
@pytest.mark.usefixtures("impatient")
def test_doctor_fails_on_a_redis_that_cannot_support_a_node(start_server, arguments, text):
    words = [str(start_server().port) if word == "PRIMARY" else word for word in arguments.split()]
    code, checks = doctor(start_server(*words).url)
    assert code == 1
    assert any(each.startswith("FAIL") and text in each for each in checks.values()), checks


@pytest.mark.slow
@pytest.mark.parametrize("words", [(b"BLOCK", b"BLOCX"), (b":inbox", b":other")], ids=["refused", "never woken"])
@pytest.mark.usefixtures("impatient")
def test_doctor_fails_without_blocking_reads(start_server, monkeypatch, words):
    pack = reads.pack_beginning
    monkeypatch.setattr(reads, "pack_beginning", lambda *given: pack(*given).replace(*words))
    monkeypatch.setattr(reads, "DISTANT_S", 1e9)
    monkeypatch.setattr(trial, "_TIMEOUT_S", 1)
    code, checks = doctor(start_server().url)
    assert (code, checks["frames"][:4]) == (1, "FAIL")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ("", {}),
        ("--rename-command XGROUP other", {"queued reads": "XGROUP CREATE, XGROUP DESTROY"}),
        (
            "--user default on nopass +@all ~* resetchannels",
            {"quick failover": "SUBSCRIBE to the channels &raftplug:*"},
        ),
        ("--proto-max-bulk-len 1mb", {"large frames": "XADD of 1638400 bytes"}),
    ],
)
def test_doctor_notes_missing_optional_features_and_leaves_no_redis_key(start_server, arguments, expected):
    url = start_server(*arguments.split()).url
    assert doctor(url) == (0, {name: f"note unavailable: {text}" for name, text in expected.items()})
    with redis.Redis.from_url(url) as control:
        assert control.keys() == []


@pytest.mark.slow
@pytest.mark.parametrize("kind", [shapes.Single, shapes.Sentinel, pytest.param(shapes.Cluster, marks=pytest.mark.slow)])
def test_doctor_accepts_the_documented_acl_and_notes_what_the_older_acl_lacks(tmp_path, kind):
    with kind(tmp_path, "acl") as shape:
        assert doctor(shape.url) == (0, {"redis version": "note not known"})
        former = shapes.ACL.partition("+xreadgroup")[0].replace("PASSWORD", "us3r")
        shape.primary.ask("ACL", "SETUSER", "raftplug", *former.split())
        code, checks = doctor(shape.url)
        assert (code, set(checks)) == (0, {"redis version", "queued reads", "quick failover"})


@pytest.mark.slow
def test_doctor_finds_one_full_server_of_a_redis_cluster(start_redis_cluster):
    cluster = start_redis_cluster(3)
    cluster.clients[2].config_set("maxmemory", 1)
    code, checks = doctor(cluster.url)
    assert code == 1 and "out of memory" in checks["frames"]


@pytest.mark.parametrize("policy", ["allkeys-lru", "volatile-ttl"])
@pytest.mark.slow
def test_writes_take_effect_exactly_once_while_redis_evicts_keys(start_server, tmp_path, policy):
    """With volatile-ttl, raftplug's keys are evicted first."""
    url, peers = start_server("--maxmemory", "16mb", "--maxmemory-policy", policy).url, ["n1", "n2", "n3"]
    with contextlib.ExitStack() as stack:
        cache = stack.enter_context(redis.Redis.from_url(url))
        for id in peers:
            groups = {"default": servers.Sum()}
            stack.enter_context(Node(id, peers=peers, bootstrap=True, url=url, data_dir=tmp_path / id, groups=groups))
        client = stack.enter_context(Client(url))
        for count in range(1, 7):
            for number in range(400):
                cache.set(f"{count}/{number}", bytes(20_000), ex=3600)
            assert client.propose(1, timeout=30) == count
        assert cache.info("stats")["evicted_keys"] > 1000
        assert doctor(url)[0] == 0


@pytest.mark.slow_cases
@pytest.mark.parametrize(
    ("password", "rights", "advice"),
    [
        ("wrong", "~*", "password in FILE"),
        ("", "~*", "password in FILE"),
        ("right", "~* -xadd", "grant it"),
        ("right", "~* -ping", "grant it"),
        ("right", "~other:*", "~raftplug:*"),
    ],
)
def test_doctor_suggests_a_remedy_for_a_refused_login_or_permission(start_server, tmp_path, password, rights, advice):
    server, file = start_server(), tmp_path / "secret"
    with redis.Redis.from_url(server.url) as control:
        control.execute_command("ACL", "SETUSER", "u", "on", ">right", "+@all", *rights.split())
    file.write_text(password)
    (tmp_path / "toml").write_text(f'[raftplug]\nredis = "redis://u:${{file:secret}}@127.0.0.1:{server.port}"')
    done = invoke("doctor", "--json", "--config", str(tmp_path / "toml"))
    assert advice.replace("FILE", str(file)) in json.loads(done.stdout.splitlines()[-1])["checks"][0]["advice"]


@pytest.mark.slow
def test_doctor_identifies_fakeredis_in_the_version_check():
    with EmbeddedServer(binary="fakeredis") as server:
        assert doctor(server.url)[1]["redis version"] == f"note {server.version}"
