"""Tests for `raftplug snapshot --erase`, on a shared three-node cluster (`shop`).

After the manual's procedure, no file in any data directory holds a deleted object's bytes, compressed or not.
"""

import json
import re
import runpy
import shlex
import zlib
from contextlib import suppress

import pytest

import raftplug
from raftplug.testing import NodeProcesses
from support.keys import CLUSTER_KEY
from support.manual import section
from support.processes import PATIENCE_S, PEERS, installed, invoke
from support.production import restricted_redis, write_connection

pytestmark = [pytest.mark.slow, pytest.mark.process]

ALICE = "alice@example.com"
STREET = "12 Larkspur Lane"
BOOTSTRAP = ("--bootstrap", "--peers", ",".join(PEERS))
SOURCE = """
import raftplug
from raftplug import logged, replicated


class Customer(raftplug.Replicated):
    def __init__(self):
        self.address = ""

    @replicated
    def move(self, address):
        self.address = address
        return address

    @replicated
    def send_parcel(self):
        logged.emit(self.address)

    @replicated
    def remind(self):
        logged.call_later(0, self.fail, self.address)

    @replicated
    def fail(self, address):
        raise ValueError(address)

    def where(self):
        return self.address


@raftplug.hookimpl
def raftplug_state_machines():
    return {"customers": raftplug.keyed(Customer), "owner": Customer}
"""


def decompressed(data):
    """Yield the content of each zlib stream in `data`, even of a stream whose end was overwritten."""
    for start in re.finditer(rb"\x78(?=[\x01\x5e\x9c\xda])", data):
        stream = zlib.decompressobj()
        parts = []
        with suppress(zlib.error):
            for offset in range(start.start(), start.start() + (48 << 10), 64):
                parts.append(stream.decompress(data[offset : offset + 64]))
                if stream.eof:
                    break
        yield b"".join(parts)


class Shop:
    """Three nodes with keyed objects, a single instance, and a group of another kind."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.config = write_connection(cluster.directory, cluster.url)
        self.path = installed(cluster.directory, "shop", SOURCE)
        self.kind = runpy.run_path(str(cluster.directory / "site" / "shop_machine.py"))["Customer"]

    def start(self, *ids, how=BOOTSTRAP):
        groups = ["--group", "customers=customers", "--group", "owner=owner", "--group", "names=kv"]
        for id in ids:
            place = ["--id", id, "--data-dir", str(self.cluster.directory / id)]
            self.cluster.launch(id, "node", *place, *groups, *how, PYTHONPATH=self.path, **self.config)
        self.cluster.wait_for(*ids)

    def client(self, group, **options):
        return self.cluster.enter_context(raftplug.Client(self.cluster.url, group, key=CLUSTER_KEY, **options))

    def customers(self):
        return raftplug.objects(self.kind, self.client("customers"), PATIENCE_S)

    def run(self, *words):
        return invoke(*words, **self.config)

    def erase(self, group, text):
        done = self.run("snapshot", "--group", group, "--erase", text, "--json")
        report = json.loads(done.stdout)
        assert report["erased"] == (done.returncode == 0)
        return report

    def files_with(self, text, id, unpack=lambda data: [data, *decompressed(data)]):
        found = []
        for file in (self.cluster.directory / id).rglob("*"):
            with suppress(IsADirectoryError, FileNotFoundError):
                if any(text.encode() in part for part in unpack(file.read_bytes())):
                    found.append(file.name)
        return found


@pytest.fixture(scope="module")
def shop(tmp_path_factory):
    directory = tmp_path_factory.mktemp("shop")
    with restricted_redis(directory) as server, NodeProcesses("kv", (), url=server.url, directory=directory) as cluster:
        shop = Shop(cluster)
        shop.start(*PEERS)
        yield shop


def parts_in(report):
    return sorted(remnant["part"] for remnant in report["remnants"])


@pytest.mark.every_commit
def test_documented_erasure_removes_a_deleted_object_from_every_members_files(shop):
    text = section("inspecting.md", "Erase a deleted object").replace("\\\n", "")
    deletion = re.search(r"```python\n(.*?)```", text, re.DOTALL)[1]
    _, *command = shlex.split(re.search(r"^\$ (raftplug snapshot .*)", text, re.MULTILINE)[1])
    shop.start("w", how=["--join"])
    shop.client("customers").change_members("witness", "w", timeout=60)
    shop.client("customers").wait_for_voter("w")
    members = (*PEERS, "w")

    customers = shop.customers()
    names = shop.client("names")
    names.propose({"op": "put", "key": "kept", "value": "in another group"})
    for number in range(40):
        customers[f"customer{number}"].move(f"{number} Main Street " * number)
    retried = raftplug.idempotent(customers["bob"], "first move")
    retried.move("1 Elm Street")
    customers["bob"].move("2 Oak Street")
    customers[ALICE].move(STREET * 200)  # Longer than a page.
    customers[ALICE].remind()
    idle = shop.customers()
    idle[ALICE].move(STREET)  # Its session keeps this result.
    assert shop.run("snapshot", "--group", "customers").returncode == 0
    shop.cluster.kill("n3")
    exec(deletion, {"customers": customers})  # noqa: S102
    for id in members:
        assert shop.files_with(ALICE, id)
    assert shop.files_with(STREET, "n3", decompressed)

    partial = shop.run(*command)
    assert partial.returncode != 0
    assert "n3: it does not answer" in partial.stdout
    assert "old data may remain on n3" in partial.stderr

    shop.start("n3")
    done = shop.run(*command)
    assert done.returncode == 0, done.stdout + done.stderr
    assert done.stdout.splitlines()[-1] in text
    for id in members:
        assert shop.files_with(ALICE, id) + shop.files_with(STREET, id) == []

    assert idle["carol"].move("3 Ash Street") == "3 Ash Street"
    shop.cluster.kill(*members)
    for id in members:
        assert invoke("verify", str(shop.cluster.directory / id)).returncode == 0
    shop.start(*PEERS)
    shop.start("w", how=[])
    assert retried.move("1 Elm Street") == "1 Elm Street"
    assert customers["bob"].where() == "2 Oak Street"
    assert customers.count() == 42
    assert "in another group" in str(names.read({"op": "get", "key": "kept"}))
    for id in members:
        assert shop.files_with(ALICE, id) + shop.files_with(STREET, id) == []


def test_erase_lists_the_objects_messages_and_records_that_still_contain_the_text(shop):
    address = "7 Quince Court"
    customers = shop.customers()
    named = shop.client("customers", session="importer")
    customers["dave"].move(address)
    customers["dave"].send_parcel()
    raftplug.idempotent(customers["dave"], "dave's move").move(address)
    named.propose({"key": "erin", "call": ["move", address]}, sequence=1)
    del customers["dave"]

    report = shop.erase("customers", address)
    assert not report["erased"]
    assert parts_in(report) == ["idempotency_record", "message", "object"]
    assert {"dave's move", "erin"} < {remnant["name"] for remnant in report["remnants"]}

    outbox = raftplug.outbox(customers)
    outbox.ack(outbox.receive(60))
    named.propose({"key": "erin", "call": ["move", "elsewhere"]}, sequence=2)
    assert parts_in(shop.erase("customers", address)) == ["idempotency_record"]


def test_erase_removes_an_overwritten_value_of_a_single_instance_from_every_file(shop):
    address = "9 Tamarind Row"
    owner = raftplug.proxy(shop.kind, shop.client("owner"), PATIENCE_S)
    owner.move(address)
    assert parts_in(shop.erase("owner", address)) == ["instance"]
    owner.move("elsewhere")
    assert all(shop.files_with(address, id) for id in PEERS)
    assert shop.erase("owner", address)["erased"]
    assert not any(shop.files_with(address, id) for id in PEERS)
    assert owner.where() == "elsewhere"


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        (["--group", "names", "--erase", "a"], "subclass of raftplug.Replicated"),
        (["--group", "customers", "--erase", ""], "not empty"),
        (["--group", "customers", "--erase", "a", "--id", "n1"], "every member"),
    ],
)
def test_erase_rejects_an_unsupported_group_an_empty_text_or_a_single_node(shop, arguments, error):
    done = shop.run("snapshot", *arguments)
    assert done.returncode != 0
    assert error in done.stderr
