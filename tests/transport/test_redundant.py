"""Tests for `Redundant`, the transport over several independent Redis servers: any one of them suffices."""

import contextlib
import json
import time

import pytest
import redis
from click.testing import CliRunner

from raftplug import Client, Node, Settings
from raftplug.cli.commands import doctor, status
from raftplug.errors import InvalidArgument, TransportError
from raftplug.problems import Problem
from raftplug.testing.kits import FAILED, run, transport
from raftplug.transport.cluster import Cluster
from raftplug.transport.embedded_server import EmbeddedServer
from raftplug.transport.redis.streams import RedisStreams
from raftplug.transport.redundant import Redundant
from support.failovers import IDS, counting, node_on
from support.ports import REFUSED, REFUSED_URL
from support.waiting import wait_until

pytestmark = pytest.mark.server
CALM = Settings(election_timeout_ms=2_500)  # So that a busy host causes no election.


@pytest.fixture
def pair():
    with EmbeddedServer(real=True) as first, EmbeddedServer(real=True) as second:
        yield first, second


def ask(server, *words):
    with redis.Redis.from_url(server.url) as admin:
        return admin.execute_command(*words)


def names(node, server):
    return {each["code"] for each in node.status()["problem_details"] if f":{server.port}:" in each["text"]}


def carries_everyone(server):
    wait_until(lambda: len(ask(server, "KEYS", "*inbox")) == 7, "three nodes and four clients use it")


FAULTS = [
    (EmbeddedServer.kill, EmbeddedServer.start),
    (EmbeddedServer.pause, EmbeddedServer.resume),
    (lambda each: ask(each, "CONFIG", "SET", "maxmemory", 1), lambda each: ask(each, "CONFIG", "SET", "maxmemory", 0)),
]


@pytest.mark.slow
def test_failure_of_one_redis_server_is_reported_and_causes_no_election_or_error(pair, tmp_path):
    urls = [each.url for each in pair]
    with contextlib.ExitStack() as stack:
        nodes = [stack.enter_context(node_on(urls, tmp_path, id, settings=CALM)) for id in IDS]
        with counting(urls) as progress:
            term = max(node.status()["term"] for node in nodes)
            for server, (fail, repair) in zip(pair * 2, FAULTS, strict=False):
                fail(server)
                progress()
                assert wait_until(lambda: names(nodes[0], server), "named") == {"redundancy_reduced"}  # noqa: B023
                repair(server)
                ask(server, "FLUSHALL")
                progress()
                carries_everyone(server)
        assert {node.status()["term"] for node in nodes} == {term}


@pytest.mark.slow
def test_nodes_restart_while_a_frozen_server_holds_their_old_frames(pair, tmp_path):
    urls = [each.url for each in pair]
    with contextlib.ExitStack() as stack:
        nodes = [stack.enter_context(node_on(urls, tmp_path, id)) for id in IDS]
        with counting(urls) as progress:
            old = {key: ask(pair[0], "XRANGE", key, "-", "+") for key in ask(pair[0], "KEYS", "*inbox")}
            pair[0].pause()
            progress()
            for number, id in enumerate(IDS):
                nodes[number].stop()
                nodes[number] = stack.enter_context(node_on(urls, tmp_path, id))
            pair[0].resume()
            wait_until(lambda: not any(names(node, pair[0]) for node in nodes), "it is used again")
            carries_everyone(pair[0])
            # The server may have taken its backlog before the new processes began to read, so repeat some.
            frames = [(key, fields[b"f"]) for key in old for _, fields in old[key][-30:] if b"f" in fields]
            assert [ask(pair[0], "XADD", key, "*", "f", frame) for key, frame in frames]
            pair[1].kill()
        assert len({node.read(None, timeout=60) for node in nodes}) == 1


@pytest.mark.slow
def test_rolling_restarts_move_a_cluster_to_another_server(pair, tmp_path):
    old, new = (each.url for each in pair)
    with contextlib.ExitStack() as stack:
        nodes = {id: stack.enter_context(node_on(old, tmp_path, id)) for id in IDS}
        with counting([old, new]) as progress:
            for urls in ([old, new], [new]):
                for id in IDS:
                    nodes[id].stop()
                    nodes[id] = stack.enter_context(node_on(urls, tmp_path, id))
                    progress()
            pair[0].kill()


@pytest.mark.slow
def test_nodes_clients_and_commands_start_with_one_server_down_but_not_with_all(pair, tmp_path):
    urls = [REFUSED_URL, pair[0].url]
    with node_on(urls, tmp_path, "n1", ["n1"]) as node, Client(**node.client_options()) as client:
        assert node.client_options()["url"] == urls
        assert client.propose(1, timeout=60) == 1
        for module in (status, doctor):
            printed = CliRunner().invoke(module.command, ["--redis", urls[0], "--redis", urls[1], "--json"]).stdout
            assert REFUSED in str(json.loads(printed))
    pair[0].kill()
    with pytest.raises(TransportError, match=REFUSED) as caught:
        node_on(urls, tmp_path, "n1", ["n1"]).start()
    assert f":{pair[0].port}: " in str(caught.value) and caught.value.may_pass


@pytest.mark.slow
def test_redundant_transport_passes_the_conformance_checks(pair):
    urls = [each.url for each in pair]
    checks = transport.checks(lambda id, cluster: [REFUSED_URL, *urls] if id == "n1" else urls[::-1])
    assert [outcome for outcome in run(checks) if outcome.result == FAILED] == []


@pytest.mark.parametrize(
    ("urls", "text"),
    [([], "from 1 to 8"), (["memory://a"] * 2, "twice"), (["memory://a", 1], "int"), (["memory://a", "b"], "invalid")],
)
def test_invalid_url_list_is_refused(urls, text):
    with pytest.raises(InvalidArgument, match=text):
        Client(urls)


def test_redundant_deduplicates_messages_and_keeps_the_newest_trusted_record():
    class Part(Cluster):
        def __init__(self, at):
            self.directory = lambda: [{"id": "n1", "cluster": "c", "at": at}]
            self.receive_messages = lambda: [b"common", b"%d" % at]

    with contextlib.closing(Redundant(map(Part, (1, 2, 3)))) as all_three:
        all_three.believe(lambda record: record["at"] < 3)
        assert [each["at"] for each in all_three.directory()] == [2]
        assert all_three.receive_messages() == [b"common", b"1", b"2", b"3"]


def test_a_server_known_to_be_unreachable_is_not_examined_while_another_is_usable():
    frozen = Cluster()
    frozen.problems = lambda: [Problem("redis_unreachable", "no answer")]
    frozen.examine_server = lambda: pytest.fail("this would block")
    with contextlib.closing(Redundant([frozen, Cluster()])) as both:
        assert both.examine_server() == {"problems": ["no answer"]}


@pytest.mark.slow
def test_client_recreates_its_deleted_inbox_when_it_gets_no_response(pair):
    with contextlib.closing(RedisStreams(pair[0].url, own_id="~c", cluster=bytes(16), idle_s=1_000)) as client:

        def send():
            client.send_message("n1", b"request")
            client.wait(0.05)

        for _ in range(2):
            wait_until(lambda: ask(pair[0], "DEL", "raftplug:{~c}:inbox"), "it has an inbox", send)


@pytest.mark.slow
def test_a_client_that_holds_a_lock_costs_at_most_three_commands_per_second(pair, tmp_path):
    primitives = pytest.importorskip("raftplug_primitives")
    url = pair[0].url
    options = {"peers": ["n1"], "redis": url, "data_dir": tmp_path, "bootstrap": True, "settings": CALM}
    with Node("n1", state_machine="primitives", **options), contextlib.ExitStack() as stack:
        for number in range(10):
            stack.enter_context(primitives.Lock(stack.enter_context(Client(url)), f"lock{number}"))
        time.sleep(2)
        began = time.monotonic()
        ask(pair[0], "CONFIG", "RESETSTAT")
        time.sleep(10)
        commands = ask(pair[0], "INFO")["total_commands_processed"]  # The node's are included.
        assert commands / 10 / (time.monotonic() - began) <= 3
