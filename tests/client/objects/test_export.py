"""Tests for the commands `raftplug objects show`, `keys` and `export`, and for `raftplug.export_objects`.

Most tests share one node with four groups: "many" has three keyed wallets, "none" is keyed but empty, "one" has a
single wallet, and "kv" does not run a `Replicated` class.
"""

import errno
import io
import json
import os
import signal
import tracemalloc
from decimal import Decimal

import pydantic
import pytest

import raftplug
from raftplug import logged
from raftplug.classes.keyed.sweep import OBJECTS_PER_ENTRY
from raftplug.cli import output
from raftplug.cli.commands.objects import export as export_command
from raftplug.errors import InvalidArgument, MalformedMessage
from support.carts import Cart, Cart2
from support.extras import import_large
from support.processes import invoke, refused, succeeded
from support.waiting import wait_until

URL = "memory://export"
BALANCES = {"007": Decimal("12345678901234567890.123456789012345678"), "alice": Decimal("0.10"), "böb\n": Decimal(-3)}


class Wallet(raftplug.Replicated):
    def __init__(self):
        self.balance = Decimal(0)
        self.points = 0
        self.pin = pydantic.SecretStr("hush")

    @raftplug.replicated
    def deposit(self, amount: Decimal, points: int = 1):
        self.balance = amount
        self.points = points

    @raftplug.replicated
    def remind(self):
        logged.call_later(3600, self.deposit, Decimal(1), points=2)

    @raftplug.replicated
    def grow(self):
        self.filler = "x" * (2 << 20)


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    groups = {"many": raftplug.keyed(Wallet), "none": raftplug.keyed(Wallet), "one": Wallet(), "kv": "kv"}
    directory = tmp_path_factory.mktemp("export")
    with raftplug.Node("n1", peers=["n1"], url=URL, data_dir=directory, groups=groups, bootstrap=True) as node:
        wallets = raftplug.objects(Wallet, node, group="many")
        for key, balance in BALANCES.items():
            wallets[key].deposit(balance, 2**70 if key == "007" else 1)
        wallets["alice"].remind()
        raftplug.idempotent(raftplug.proxy(Wallet, node, group="one"), "a row of the ledger").deposit(Decimal(5))
        yield node


@pytest.fixture
def objects(node):
    return lambda *words, group="many": invoke("objects", *map(str, words), "--redis", URL, "--group", group)


@pytest.fixture(scope="module")
def backup(node, tmp_path_factory):
    path = tmp_path_factory.mktemp("backup") / "all.backup"
    succeeded(invoke("backup", str(path), "--redis", URL, "--group", "many", "--group", "one", "--group", "kv"))
    return path


def balances(items):
    return {item["key"]: Decimal(item["state"]["balance"]) for item in items}


def test_objects_show_prints_an_objects_attributes_version_and_timers(objects):
    shown = json.loads(succeeded(objects("show", "alice")).stdout)
    (timer,) = shown.pop("timers")
    assert shown.pop("revision").startswith("1-")
    assert shown == {"key": "alice", "version": 1, "state": {"balance": "0.10", "points": 1, "pin": "**********"}}
    assert (timer["method"], timer["args"], timer["kwargs"]) == ("deposit", ["1"], {"points": 2})
    assert timer["status"] == "pending" and timer["due"]
    assert json.loads(objects("show", "alice", "--show-secrets", "--json").stdout)["state"]["pin"] == "hush"


def test_show_and_export_handle_a_single_instance_too_large_for_a_response(objects, node):
    assert json.loads(objects("show", group="one").stdout)["state"]["balance"] == "5"
    raftplug.proxy(Wallet, node, group="one").grow()
    shown = json.loads(objects("show", group="one").stdout)
    assert len(shown["state"]["filler"]) == 2 << 20
    tried = objects("set", '{"points": 9}', "--dry-run", "--json", group="one")
    assert json.loads(tried.stdout)["revision"] == shown["revision"]
    assert json.loads(objects("export", group="one").stdout) == {"key": None, "state": shown["state"]}


def test_objects_commands_reject_invalid_requests_with_a_one_line_error(objects):
    refused(objects("show", "nobody"), 2, "no object 'nobody'")
    refused(objects("show", "-dash"), 2, "then --, then the key")
    refused(objects("show"), 2, "give a key")
    refused(objects("show", ""), 2, "1 to 1,000")
    refused(objects("show", "alice", group="one"), 2, "single instance")
    refused(objects("keys", group="one"), 2, "single instance")
    for command in ("show", "keys", "export"):
        refused(objects(command, group="kv"), 2, "no Replicated class")
        refused(objects(command, group="kv"), 2, "give --group")
    refused(objects("export", "--timeout", "0.2", group="misspelt"), 1, "misspelt")
    refused(objects("find", "email", "--prefix", "a", "--timeout", "0.2", group="absent"), 1, "use --starts-with")
    refused(objects("find", "points", "-3"), 2, "then --, then the value")
    refused(invoke("objects", "export"), 2, "--redis", "--backup")


def test_objects_keys_command_lists_all_keys_even_if_they_span_several_pages(objects, monkeypatch):
    monkeypatch.setattr("raftplug.classes.calls.MOST_KEYS", 2)
    assert json.loads(objects("keys", "--json").stdout) == {"keys": list(BALANCES)}
    assert objects("keys", "al").stdout == "alice\n"
    assert objects("keys", "--after", "007", "--limit", 1).stdout == "alice\n"
    assert json.loads(objects("keys", "--json", group="none").stdout) == {"keys": []}


def test_objects_keys_command_fails_instead_of_piping_a_key_that_contains_a_newline(objects):
    done = objects("keys")
    refused(done, 1, r"böb\n", "--json")
    assert done.stdout == "007\nalice\n"


def test_show_on_a_terminal_keeps_unicode_and_escapes_control_characters(objects, monkeypatch):
    monkeypatch.setattr(output, "is_terminal", lambda: True)
    assert r'"böb\n"' in objects("show", "böb\n").stdout
    assert output.readable_json("日本\x1b\x7f\x9b\u202e") == r'"日本\u001b\u007f\u009b\u202e"'


def test_export_to_a_symlink_replaces_its_target(objects, tmp_path):
    target = tmp_path / "target"
    target.write_text("old")
    link = tmp_path / "link"
    link.symlink_to("target")
    succeeded(objects("export", link, "--force"))
    assert link.is_symlink() and len(target.read_text().splitlines()) == len(BALANCES)


@pytest.mark.slow
def test_show_and_export_report_a_failed_migration_until_set_fixes_the_object(tmp_path):
    def start(kind):
        groups = {"g": raftplug.keyed(kind)}
        return raftplug.Node("n1", peers=["n1"], url=url, data_dir=tmp_path, groups=groups, bootstrap=True)

    def run(*words):
        return invoke("objects", *words, "--redis", url, "--group", "g")

    url = "memory://migration"
    with start(Cart) as node:
        carts = raftplug.objects(Cart, node, group="g")
        for number in range(OBJECTS_PER_ENTRY):  # A failure among these would block the whole upgrade.
            carts[f"k{number}"].annotate("good")
        carts["last"].annotate("bad")
    with start(Cart2) as node:
        wait_until(lambda: "fails on object 'last'" in run("export").stderr, "the sweep's failure")
        refused(run("export"), 1, "a bad note", "delete that object", "--as-stored")
        shown = json.loads(run("show", "last").stdout)
        assert "a bad note" in shown["error"]
        refused(run("set", "last", '{"note": "bad"}', "--dry-run"), 2, "would still fail")
        succeeded(run("set", "last", '{"note": ""}', "--reason", "why", "--yes", "--revision", shown["revision"]))
        succeeded(run("export"))


@pytest.mark.slow
def test_export_objects_memory_does_not_grow_with_the_object_count(tmp_path):
    url = "memory://growing"
    groups = {"g": raftplug.keyed(Cart)}
    peaks = []
    for count in (2_000, 5_000):
        backup = tmp_path / f"{count}.backup"
        node = raftplug.Node("n1", peers=["n1"], url=url, data_dir=tmp_path / str(count), groups=groups, bootstrap=True)
        with node, raftplug.Client(url, "g") as client:
            for first in range(0, count, 500):
                notes = {f"k{number}": os.urandom(500).hex() for number in range(first, first + 500)}
                calls = [client.propose_async({"key": key, "call": ["annotate", notes[key]]}, 120) for key in notes]
                for call in calls:
                    call.result()
            succeeded(invoke("backup", str(backup), "--redis", url, "--group", "g"))
        tracemalloc.start()
        try:
            assert sum(1 for _ in raftplug.export_objects(backup)) == count
            peaks.append(tracemalloc.get_traced_memory()[1])
        finally:
            tracemalloc.stop()
    assert peaks[1] - peaks[0] < 1 << 20  # The 3,000 additional objects take 3 MB.


@pytest.mark.slow
def test_export_writes_json_lines_to_stdout_and_its_summary_to_stderr(objects, backup):
    done = succeeded(objects("export"))
    assert balances(map(json.loads, done.stdout.splitlines())) == BALANCES
    assert "exported 3 objects" in done.stderr and "hush" not in done.stdout
    assert invoke("objects", "export", "--backup", str(backup), "--group", "many").stdout == done.stdout
    assert "hush" in objects("export", "--show-secrets").stdout
    assert json.loads(objects("export", "--as-stored").stdout.splitlines()[0])["version"] == 1
    assert succeeded(objects("export", group="none")).stdout == ""


def test_export_objects_includes_writes_made_before_the_call_but_not_after_it(node):
    wallets = raftplug.objects(Wallet, node, group="many")
    with raftplug.Client(URL, "many") as client:
        wallets["zoe"].deposit(Decimal(1))
        export = raftplug.export_objects(client)
        del wallets["zoe"]
    assert (export.count, balances(export)) == (4, {**BALANCES, "zoe": 1})


def test_export_objects_raises_if_iterated_after_an_early_close(backup):
    with raftplug.export_objects(io.BytesIO(backup.read_bytes()), group="many") as export:
        next(export)
    with pytest.raises(InvalidArgument, match="closed"):
        list(export)


def test_export_objects_rejects_an_ambiguous_unsupported_or_truncated_backup(backup):
    with pytest.raises(InvalidArgument, match="several groups"):
        raftplug.export_objects(backup)
    with pytest.raises(InvalidArgument, match="no Replicated class"):
        raftplug.export_objects(backup, group="kv")
    with pytest.raises(MalformedMessage):
        raftplug.export_objects(io.BytesIO(backup.read_bytes()[:-1]), group="many")


@pytest.mark.slow
def test_export_overwrites_an_existing_file_only_with_force(objects, backup, tmp_path):
    file = tmp_path / "wallets.jsonl"
    file.write_text("old")
    refused(objects("export", file), 2, "--force")
    refused(objects("export", backup, "--backup", backup, "--force"), 2, "the backup itself")
    refused(objects("export", tmp_path / "missing" / "file"), 1, "could not be written")
    assert json.loads(objects("export", file, "--force", "--json").stdout)["objects"] == 3
    assert balances(map(json.loads, file.read_text().splitlines())) == BALANCES


def press_ctrl_c():
    raise KeyboardInterrupt


def fill_the_disk():
    raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("accident", "code"),
    [
        (fill_the_disk, 1),
        (press_ctrl_c, 130),
        (lambda: signal.raise_signal(signal.SIGTERM), 130),
    ],
)
def test_failed_export_keeps_the_old_file_and_leaves_no_partial_file(objects, tmp_path, monkeypatch, accident, code):
    def write_and_fail(export, destination, shows_progress):
        destination.write(b"a part")
        destination.flush()
        accident()

    monkeypatch.setattr(export_command, "_write_lines", write_and_fail)
    file = tmp_path / "wallets.jsonl"
    file.write_text("old")
    assert objects("export", file, "--force").returncode == code
    assert (list(tmp_path.iterdir()), file.read_text()) == ([file], "old")


@pytest.mark.slow
def test_duckdb_and_pandas_read_an_export_without_losing_precision(objects, tmp_path):
    duckdb = import_large("duckdb")
    pandas = import_large("pandas")
    file = tmp_path / "wallets.jsonl"
    succeeded(objects("export", file))
    query = "SELECT key, state.balance::DECIMAL(38, 18), state.points::HUGEINT FROM read_json(?)"
    rows = duckdb.execute(query, [str(file)]).fetchall()
    assert {key: balance for key, balance, _ in rows} == BALANCES
    assert sum(points for _, _, points in rows) == 2**70 + 2
    assert balances(pandas.read_json(file, lines=True, dtype=False).to_dict("records")) == BALANCES
