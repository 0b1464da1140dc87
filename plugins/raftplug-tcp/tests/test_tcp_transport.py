"""Tests for the TCP transport on loopback.

The `net` fixture opens transports and polls them all from the test's thread.  Ids that begin with "~" are clients.
`net.flow` waits until a message has passed in each direction.
"""

import errno
import json
import logging
import os
import random
import select
import shutil
import socket
import ssl
import struct
import subprocess
from contextlib import ExitStack, suppress

import pytest
from raftplug_tcp import open_tcp, sockets, transport
from raftplug_tcp.addresses import Options, parse_address
from raftplug_tcp.directory import Directory
from raftplug_tcp.handshake import Handshake, Identity, Rejected

from raftplug import Settings
from raftplug.errors import InvalidArgument, TransportError
from raftplug.kit.listener import reload_all
from raftplug.testing.kits import transport as kit
from support.ports import REFUSED, free_ports
from support.waiting import wait_until

CLUSTER, OLD, NEW = b"c" * 16, b"o" * 32, b"n" * 32


class Net(ExitStack):
    def __init__(self):
        super().__init__()
        self.running, self.gone = [], []

    def open(self, id, seed=REFUSED, more="", secrets=(OLD,), prefix="p", listen="127.0.0.1:0"):
        url = f"tcp://{seed if isinstance(seed, str) else seed.own_address()}?listen={listen}{more}"
        made = open_tcp(url, own_id=id, cluster=CLUSTER, prefix=prefix, settings=Settings())
        self.callback(made.close)
        made.id = id
        made.set_secrets(secrets)
        made.set_members(frozenset({"a", "b", 3} - {id}))
        made.on_peer_gone(lambda peer: self.gone.append((id, peer)))
        if made.own_address():
            made.announce({"id": id, "cluster": CLUSTER.hex(), "address": made.own_address()})
        self.running.append(made)
        return made

    def kill(self, each):
        self.running.remove(each)
        each._release()

    def until(self, condition):
        return wait_until(condition, "the condition", lambda: [each.wait(0.001) for each in self.running])

    def flow(self, one, other):
        for source, target in ((one, other), (other, one)):
            mark = os.urandom(8)
            self.until(lambda: source.send_message(target.id, mark) or mark in target.receive_messages())  # noqa: B023

    def plain(self, node):
        return self.enter_context(socket.create_connection(parse_address(node.own_address(), "address")))


@pytest.fixture
def net():
    with Net() as made:
        yield made


def is_closed(connection):
    with suppress(BlockingIOError):
        with suppress(ConnectionError):
            while data := connection.recv(4096, socket.MSG_DONTWAIT):
                assert b'["proof' not in data and b'["record' not in data
        return True


def certify(directory, names="IP:127.0.0.1"):
    if not shutil.which("openssl"):
        pytest.skip("openssl is not installed")
    directory.mkdir(exist_ok=True)
    words = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -keyout k -out c"
    more = ["-subj", f"/CN={directory.name}", "-addext", f"subjectAltName={names}"]
    subprocess.run([*words.split(), *more], cwd=directory, check=True)
    shutil.copy(directory / "c", directory / "ca")
    return f"&certificate={directory}/c&key={directory}/k&ca={directory}/ca"


@pytest.mark.slow_cases
@pytest.mark.parametrize("variant", ["plain", "tls", pytest.param("poll", marks=pytest.mark.slow)])
def test_tcp_transport_passes_the_transport_kit(variant, tmp_path, monkeypatch):
    options = certify(tmp_path) if variant == "tls" else ""
    if variant == "poll":
        monkeypatch.delattr(select, "epoll", raising=False)
    for check in kit.checks(f"tcp://127.0.0.1:{free_ports(1)[0]}?{options}"):
        check()


def test_peers_discover_each_other_through_one_seed_and_find_moved_nodes_after_it_dies(net):
    a = net.open("a")
    b, c, client = net.open("b", a), net.open(3, a), net.open("~x", a)
    net.flow(b, c)
    net.flow(client, b)
    net.kill(a)
    net.kill(c)
    net.flow(client, net.open(3, b))
    net.flow(client, net.open("a", listen=a.own_address()))  # It has no seed, so the others must find it.


def test_on_peer_gone_fires_for_a_refused_connection_but_not_for_a_broken_connection(net):
    c = net.open(3)
    a, client = net.open("a", c), net.open("~x", c)
    net.flow(a, c)
    net.flow(client, c)
    for link in c._links.values():
        with suppress(OSError):  # Its peer may have closed it already, unseen by `c`.
            link.socket.shutdown(socket.SHUT_RDWR)
    net.flow(a, c)
    net.flow(client, c)
    assert net.gone == []
    net.kill(c)
    net.until(lambda: sorted(net.gone) == [("a", 3), ("~x", 3)])
    assert "no node is reachable" in a.problems()[0]


def test_unresponsive_connection_is_replaced_and_idle_connection_is_kept(net, monkeypatch):
    a = net.open("a")
    b = net.open("b", a)
    net.until(lambda: len(a._proven.get("b", ())) == len(b._proven.get("a", ())) == 2)
    links = list(a._proven["b"])
    monkeypatch.setattr(transport, "TICK_S", 0.02)
    for each in (a, b):
        # Reset both together, or one would count short ticks while the other sleeps through a long tick.
        each._tick_at = each._due = 0.0
    net.until(lambda: min(a._ticks, b._ticks) > 12)
    assert not any(link.is_closed for link in links)
    net.running.remove(b)
    net.until(lambda: all(link.is_closed for link in links))
    monkeypatch.undo()
    net.running.append(b)
    net.flow(a, b)
    assert net.gone == []


@pytest.mark.slow
def test_closing_an_unresponsive_connection_logs_its_reason_at_info_level(net, monkeypatch, caplog):
    a = net.open("a")
    b = net.open("b", a)
    caplog.set_level(logging.INFO, "raftplug.tcp")
    for _ in range(2):
        net.until(lambda: len(a._proven.get("b", ())) == len(b._proven.get("a", ())) == 2)
        ticks = min(a._ticks, b._ticks)
        net.until(lambda: min(a._ticks, b._ticks) > ticks + 2 or tick(a, b))  # noqa: B023  # The connections are stable.
        caplog.clear()
        links = list(a._proven["b"])
        while not all(link.is_closed for link in links):
            a._tick()  # Time passes, and nothing arrives.
        assert sorted(caplog.messages) == [
            "a: closed the connection from b: no answer",
            f"a: no connection to {b.own_address()}: no answer",
        ]
        assert {record.levelname for record in caplog.records} == {"INFO"}


def tick(*transports):
    """Run the one-second timer now, and deliver the pings that it sends."""
    for each in transports:
        each._tick()
        each.flush()


def test_seed_name_is_resolved_again_and_all_its_addresses_are_dialed(net, monkeypatch):
    nodes, resolve = [], socket.getaddrinfo

    def fake(host, port, **options):
        if host == "127.0.0.1":
            return resolve(host, port, **options)
        if not nodes:
            raise socket.gaierror(-2, "unknown name")
        return [resolve(*each._address, **options)[0] for each in nodes]

    monkeypatch.setattr(socket, "getaddrinfo", fake)
    client = net.open("~x", "nodes.invalid")
    assert net.until(client.problems) == ["no node is reachable: nodes.invalid:7400 (unknown name)"]
    nodes += net.open("a"), net.open("b")
    for node in nodes:
        net.flow(client, node)
    assert client.problems() == []


@pytest.mark.parametrize(
    ("options", "text"), [({"secrets": (NEW,)}, "key"), ({"secrets": ()}, "key"), ({"prefix": "q"}, "prefix")]
)
def test_client_with_a_wrong_key_or_prefix_gets_the_reason_but_no_directory(net, options, text):
    client = net.open("~x", net.open("a"), **options)
    assert text in net.until(client.problems)[0]
    assert not client.directory() and not client.directory_is_complete()
    with pytest.raises(TransportError, match=text):
        client.examine_server()


def test_handshake_proof_is_valid_only_for_one_direction_of_one_connection():
    dialer, listener, later = (Handshake(Identity("a", "", ""), "", each) for each in (True, False, False))
    for end, other in ((dialer, listener), (listener, dialer), (later, dialer)):
        end.greet(other.hello)
        end.received = dialer.proofs([OLD])
    listener.verify([NEW, OLD])
    for end in (dialer, later):
        with pytest.raises(Rejected):
            end.verify([OLD])


def test_key_rotation_closes_only_connections_that_use_the_retired_key(net):
    a = net.open("a")
    current, stale = net.open("~x", a), net.open("~y", a)
    net.flow(a, stale)
    net.flow(a, current)
    (link,) = current._links.values()
    for secrets in ((OLD, NEW), (NEW, OLD), (NEW,)):
        for each in (a, current):
            each.set_secrets(secrets)
            net.flow(a, current)
    assert not link.is_closed
    assert "key" in net.until(stale.problems)[0]


@pytest.mark.slow
def test_invalid_input_closes_only_its_connection(net):
    a, chance = net.open("a"), random.Random(1)
    b = net.open("b", a)

    def note(text):
        return struct.pack("<I", 1 << 31 | len(text)) + text.encode()

    hello = note(json.dumps(["hello", *Handshake(Identity("b", CLUSTER.hex(), ""), "p", True).hello]))
    inputs = [b"GET / HTTP/1.1\r\n\r\n", b"\1\0\0\0x", note("[" * 1024), note(" " * 1025)[:4], hello * 2]
    for _ in range(40):
        values = chance.choices([None, 1, "é", "\ud800", {}, [], 1e999, ""], k=chance.randrange(8))
        kind = chance.choice(["hello", "proof", "record", "ping", "rejected", 1])
        inputs += note(json.dumps([kind, *values])), chance.randbytes(2000)
    for data in inputs:
        for start in (b"", hello):
            with net.plain(a) as connection:
                connection.sendall(start + data)
                net.until(lambda: is_closed(connection))
    assert not a.receive_messages()
    net.flow(a, b)


def test_frames_survive_any_segmentation(net, monkeypatch):
    a, chance, got = net.open("a"), random.Random(2), []
    client = net.open("~x", a)
    net.flow(client, a)
    client.send_message("a", b"last")
    net.until(lambda: b"last" in a.receive_messages())
    for size in (1, 3, 4, 5, 9, 64):
        monkeypatch.setattr(sockets, "_READ_BYTES", size)
        sent = [bytes(chance.choices(b"\0\0\0\1\5", k=chance.randrange(8))) for _ in range(50)]
        for message in sent:
            client.send_message("a", message)
        got.clear()
        net.until(lambda: got.extend(a.receive_messages()) or len(got) >= 50)
        assert got == sent


@pytest.mark.slow
def test_unauthenticated_connections_and_clients_cannot_crowd_out_nodes(net, monkeypatch):
    monkeypatch.setattr(transport, "_MAX_FILES", 32)
    a = net.open("a")
    idle = [net.plain(a) for _ in range(10)]
    net.until(lambda: all(map(is_closed, idle[:8])))
    assert a._ticks <= 3  # They were evicted before their timeout.
    clients = [net.open(f"~{number}", a) for number in range(13)]
    net.until(lambda: any("too many clients" in str(each.problems()) for each in clients))
    assert [each.code for each in a.problems() if each.code != "transport"] == ["connections_refused"]
    net.flow(a, net.open("b", a))


@pytest.mark.slow
def test_a_member_that_connects_but_accepts_no_connection_is_reported(net, monkeypatch):
    monkeypatch.setattr(transport, "TICK_S", 0.2)
    a = net.open("a")
    b = net.open("b", a, f"&advertise={REFUSED}")
    net.flow(a, b)
    (problem,) = net.until(a.problems)
    assert problem.code == "address_unreachable" and f"b runs, but accepts no connection at {REFUSED}" in problem
    net.kill(b)
    net.until(lambda: [each.code for each in a.problems()] == ["transport"])


def test_send_buffers_are_bounded_when_peers_do_not_read(net, monkeypatch):
    monkeypatch.setattr(sockets, "QUEUE_BYTES", 1 << 20)
    monkeypatch.setattr(sockets, "TOTAL_BYTES", 5 << 19)
    a = net.open("a")
    peers = [net.open(id, a) for id in ("b", "~x", "~y")]
    for peer in peers:
        net.flow(a, peer)
    for peer in peers * 300:
        a.send_message(peer.id, bytes(100_000))
        a.flush()
        assert sum(len(link.out) for link in a._links.values()) <= 5 << 19
    assert "b" in a._routes and len(a._routes) == 2
    for peer in peers:
        net.flow(a, peer)
    assert a._buffered == 0


@pytest.mark.slow
def test_certificates_are_verified_both_ways_and_reloaded(net, tmp_path):
    first, second = tmp_path / "1", tmp_path / "2"
    own, other = certify(first), certify(second)
    a = net.open("a", more=own)
    misnamed = certify(tmp_path / "3", "DNS:other.invalid")
    distrusting, untrusted = net.open("~x", a, other), net.open("~y", a, other.replace("2/ca", "1/ca"))
    for client in (distrusting, untrusted, net.open("~z", net.open("b", more=misnamed), misnamed)):
        net.until(lambda: "TLS failed" in str(client.problems()))  # noqa: B023
        assert not client.directory()
    friend = net.open("~f", a, own)
    (first / "c").write_text("half a file")
    assert reload_all()
    net.flow(a, friend)
    shutil.copytree(second, first, dirs_exist_ok=True)
    assert not reload_all()
    net.flow(a, distrusting)


@pytest.mark.slow
def test_reload_disconnects_a_peer_whose_ca_was_removed(net, tmp_path):
    own, other = certify(tmp_path / "1"), certify(tmp_path / "2")
    both = "".join((tmp_path / name / "c").read_text() for name in "12")
    for name in ("both", "node"):
        (tmp_path / name).write_text(both)
    a = net.open("a", more=own.replace("1/ca", "node"))
    staying, leaving = net.open("~s", a, own), net.open("~l", a, other.replace("2/ca", "both"))
    net.flow(a, leaving)
    shutil.copy(tmp_path / "1" / "c", tmp_path / "node")
    assert not reload_all()
    net.until(lambda: "TLS failed" in str(leaving.problems()))
    net.flow(a, staying)


@pytest.mark.parametrize("node_has_tls", [False, True])
def test_client_problem_mentions_tls_if_only_one_end_uses_tls(net, tmp_path, node_has_tls):
    options = certify(tmp_path)
    client = net.open("~x", net.open("a", more=options * node_has_tls), options * (not node_has_tls))
    net.until(lambda: "TLS" in str(client.problems()))


def test_directory_records_need_a_signature_expire_and_survive_a_clock_going_back():
    own, other, record = Directory(), Directory(), {"id": "a", "cluster": "c", "address": "h:1"}
    other.is_believed = lambda record: "unsigned" not in record
    assert not other.merge({**record, "unsigned": 1}, 1, 0, 0) and not other.addresses(0)
    for each in (own, other):
        each.merge(record, 1 << 63, 0, 0)
    own.write({**record, "address": "h:2"}, 0, 0)
    assert other.merge(*own.since(0, 50)[0], 1000)
    assert not other.merge(record, 1, 0, 1000)
    assert other.records(1009) and not other.records(1011)
    other.members = {("c", "a")}
    assert other.addresses(1e6) == [("h", 2)]
    other.members = ()
    assert not other.addresses(1e6) and not other.since(0, 1e6)


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_forked_child_closes_inherited_sockets_without_disturbing_the_parent(net):
    a = net.open("a")
    b = net.open("b", a)
    net.flow(a, b)
    held = [a._listener, *(link.socket for link in a._links.values())]
    if not (child := os.fork()):
        os._exit(any(each.fileno() >= 0 for each in held))
    assert os.waitpid(child, 0)[1] == 0
    net.flow(a, b)


@pytest.mark.parametrize(
    ("seeds", "may_pass"),
    [("unknown,other", True), ("other", True), ("192.0.2.1", False), ("unknown,taken", False), ("looped,other", False)],
)
def test_listen_error_is_transient_only_if_dns_could_still_give_a_local_address(monkeypatch, seeds, may_pass):
    known = {"other": "192.0.2.1", "192.0.2.1": "192.0.2.1", "taken": "192.0.2.2", "looped": "127.0.1.1"}

    def getaddrinfo(host, port, **_):
        if host not in known:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (known[host], port))]

    def create_server(place, **_):
        raise OSError(errno.EADDRINUSE if place[0] == known["taken"] else errno.EADDRNOTAVAIL, "refused")

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    monkeypatch.setattr(socket, "create_server", create_server)
    with pytest.raises(TransportError) as caught:
        open_tcp(f"tcp://{seeds}", own_id="a", cluster=CLUSTER, prefix="p", settings=Settings())
    assert caught.value.may_pass == may_pass


def test_open_tcp_fails_if_the_port_is_in_use_or_the_cluster_key_is_missing(net):
    with pytest.raises(TransportError, match=r"cannot listen on .* in use"):
        net.open("b", listen=net.open("a").own_address())
    with pytest.raises(InvalidArgument, match="needs a cluster key"):
        net.open("b", more="&advertise=b.invalid", secrets=())


@pytest.mark.parametrize(
    "rest",
    ["", "h:0", "h,", "u:p@h", "h/0", "h?lisen=h", "h?listen=", "h?listen=7400", "h?listen=0.0.0.0:1", "h?ca=f"],
)
def test_invalid_tcp_url_raises_invalid_argument(rest):
    with pytest.raises(InvalidArgument, match=r"^invalid "):
        Options(f"tcp://{rest}")


def test_url_parsing_ignores_case_whitespace_percent_encoding_and_default_ports():
    short, long = (
        " TCP://H,[::1]/?listen=[::]&advertise=H\n",
        "tcp://h:7400,[::1]:7400?advertise=h&listen=%5B::%5D:7400",
    )
    assert vars(Options(short)) == vars(Options(long))


def test_broken_tls_connection_does_not_disturb_other_connections(net, tmp_path):
    options = certify(tmp_path)
    a = net.open("a", more=options)
    for id in ("~broken", "~healthy"):
        net.flow(a, net.open(id, a, options))
    (broken,), (healthy,) = a._routes["~broken"], a._routes["~healthy"]
    socket.socket.shutdown(broken.socket, socket.SHUT_RDWR)
    while not broken.is_closed:
        a._read(broken)
    with pytest.raises(ssl.SSLWantReadError):
        list(iter(healthy.socket.recv, b""))
