"""Tests for `open_backup` and `raftplug rehearse`.

The shared backup has four groups: "one" (a cart), "many" (60 keyed carts), "items" and "kv".
"""

import gc
import gzip
import io
import json
import tempfile

import pytest
from click.testing import CliRunner

import raftplug
from raftplug.cli import main
from raftplug.client.backup import Archive
from raftplug.errors import InvalidArgument, MachineFailed, MalformedMessage
from raftplug.testing import VirtualCluster, advance, emitted, with_key
from raftplug.wire.description import Description, MachineName
from support.backups import written
from support.carts import Cart, Cart2, Empty
from support.earlier_releases import VALUES, Items, unpack
from support.notices import no_timed_notices

BAD = ["k03", "k58"]  # One is among the objects that an upgrade tries first, and one comes after them.


class Lenient(Cart2):
    def migrate(self, old_version):
        self.mark = raftplug.logged.key()


class NoTimer(Cart):
    checkout = None


class Forgetful(Items):
    def create_snapshot(self, index, term):
        print("noise")
        return raftplug.Snapshot(index, term, [])

    def digest(self):
        return bytes([len(self.items)])


class Unstorable(Items):
    def create_snapshot(self, index, term):
        return raftplug.Snapshot(index, term, object())


class OwnDisk(Items):
    applied_index = set_applied_index = __init__ = lambda *_: pytest.fail("its real storage was touched")


@pytest.fixture(scope="module")
def backup(tmp_path_factory):
    path, url = tmp_path_factory.mktemp("rehearsal"), "memory://rehearsal"
    groups = {"one": Cart(), "many": raftplug.keyed(Cart), "items": Items(), "kv": "kv"}
    with raftplug.Node("n1", peers=["n1"], url=url, data_dir=path / "n1", groups=groups, bootstrap=True) as node:
        carts, one = raftplug.objects(Cart, node, group="many"), raftplug.proxy(Cart, node, group="one")
        for number in range(60):
            carts[f"k{number:02}"].add("tea", number)
        for cart in (one, *(carts[key] for key in BAD)):
            cart.annotate("bad")
            cart.add("jam", 2)
            cart.checkout_in(3600)
        node.propose("a", group="items")
        with Archive(path / "all.backup", len(groups)) as archive:
            for group in groups:
                with raftplug.Client(url, group) as client:
                    client.backup(archive)
    before = (path / "all.backup").read_bytes()
    yield path / "all.backup"
    assert (path / "all.backup").read_bytes() == before


@no_timed_notices()
def rehearse(*arguments, **options):
    return CliRunner().invoke(main, ["rehearse", *map(str, arguments)], **options)


def test_open_backup_returns_a_migrated_local_object(backup):
    cart = raftplug.open_backup(
        Lenient, gzip.GzipFile(fileobj=io.BytesIO(gzip.compress(backup.read_bytes()))), group="one"
    )
    assert (type(cart), cart.mark, cart.add("jam")) == (Lenient, "", 3)
    assert raftplug.open_backup(Items, backup).items == ["a"]
    with pytest.raises(MachineFailed, match="a bad note"):
        raftplug.open_backup(Cart2, backup, group="one")
    with pytest.raises(InvalidArgument, match="several groups"):
        raftplug.open_backup(Cart, backup)
    with pytest.raises(InvalidArgument, match="a class and then a file"):
        raftplug.open_backup(str(backup), Cart)


def test_open_backup_returns_keyed_objects_as_independent_copies(backup):
    with raftplug.open_backup(raftplug.keyed(Cart2), backup, group="many") as carts:
        assert (len(carts), len(list(carts)), "k10" in carts, "k1" in carts) == (60, 60, True, False)
        some = dict(carts.items("k1"))
        assert (some["k10"].add("tea"), carts["k10"].count("tea")) == (11, 10)
        with pytest.raises(MachineFailed, match=r"k03.*a bad note"):
            carts["k03"]
        with pytest.raises(KeyError):
            carts["nobody"]
    assert [(each.whole()["key"], each.total) for each in some.values()] == [(f"k{n}", n) for n in range(10, 20)]
    with pytest.raises(InvalidArgument, match="closed"):
        len(carts)


@pytest.mark.slow
def test_iterating_over_a_keyed_backup_does_not_retain_state_for_each_object(backup):
    with raftplug.open_backup(raftplug.keyed(Lenient), backup, group="many") as carts:
        assert len(dict(carts.items())) == 60
        gc.collect()
        assert carts["k10"].count("tea") == 10
        assert len(carts._replica.machine.state.captures) < 10


@pytest.mark.slow
@pytest.mark.parametrize("is_keyed", [False, True])
def test_timers_of_an_opened_backup_count_from_the_time_of_the_backup(is_keyed, tmp_path):
    with VirtualCluster(raftplug.keyed(Cart) if is_keyed else Cart) as cluster:
        cart = raftplug.objects(Cart, cluster.client)["a"] if is_keyed else raftplug.proxy(Cart, cluster.client)
        cart.checkout_in(100)
        cluster.sleep(60)
        cart.add("tea")
        cluster.client.backup(tmp_path / "b")
    opened = raftplug.open_backup(Cart, tmp_path / "b")
    cart = opened["a"] if is_keyed else opened
    advance(cart, 30)
    assert not emitted(cart)
    advance(cart, 20)
    assert len(emitted(cart)) == 1


@pytest.mark.slow
def test_open_backup_and_rehearse_leave_no_temporary_files(backup, tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    assert len(raftplug.open_backup(Cart, backup, group="many")) == 60
    assert rehearse(backup, "--group", "many=support.carts:Cart2").exit_code == 1
    gc.collect()
    assert not list(tmp_path.iterdir())


def test_backup_of_a_plain_attribute_dict_is_migrated_by_open_backup_and_rehearse(tmp_path):
    written(tmp_path / "b", {"lines": {}, "note": "bare"})
    cart = raftplug.open_backup(Cart2, tmp_path / "b")
    assert (cart.note, cart.total, cart.add("tea")) == ("bare", 0, 1)
    assert rehearse(tmp_path / "b", "--machine", "support.carts:Cart2").exit_code == 0


@pytest.mark.parametrize("release", ["5ebeb5a", "892cfac"])
def test_backups_of_earlier_releases_open(release, tmp_path):
    unpack(release, tmp_path)
    assert raftplug.open_backup(Items, tmp_path / "items.backup").items == [VALUES["in the snapshot"]]
    assert rehearse(tmp_path / "kv.backup", "--machine", "kv").exit_code == 0


def test_rehearse_passes_for_compatible_code_with_the_backup_on_stdin(backup):
    groups = [f"one={__name__}:Lenient", f"many={__name__}:Lenient", f"items={__name__}:Items", "kv"]
    done = rehearse("-", *(f"--group={each}" for each in groups), input=backup.read_bytes())
    assert (done.exit_code, done.stdout.count("passed"), done.stderr) == (0, 4, ""), done.output


def test_rehearse_warns_if_the_machines_name_differs_from_the_backups(backup):
    assert "only with `renamed`" in rehearse(backup, "--group", "items=kv").stderr


@pytest.mark.slow
@pytest.mark.parametrize("is_keyed", [False, True])
def test_rehearse_fails_for_a_class_version_older_than_the_backups(is_keyed, tmp_path):
    with VirtualCluster(raftplug.keyed(Cart2) if is_keyed else Cart2) as cluster:
        cluster.client.propose({"key": "a", "call": ["add", "tea"]} if is_keyed else ["add", "tea"])
        cluster.client.backup(tmp_path / "b")
    done = rehearse(tmp_path / "b", "--machine", "support.carts:Cart")
    assert done.exit_code == 1 and "version 2" in done.stderr


@pytest.mark.slow_cases
@pytest.mark.parametrize(
    ("group", "name", "step", "text"),
    [
        ("one", "Cart2", "migrate", "a bad note"),
        ("one", "NoTimer", "load", "checkout"),
        ("one", "Missing", "load", "Missing"),
        ("many", "Cart2", "migrate", "2 of 60"),
        ("many", "NoTimer", "load", "2 of 60"),
        ("items", "Unstorable", "snapshot", "object"),
        ("items", "Forgetful", "reload", "another digest"),
        ("items", "OwnDisk", "load", "real data"),
    ],
)
def test_rehearse_failure_reports_the_failed_step_and_object_keys(backup, group, name, step, text):
    arguments = backup, "--group", f"{group}={__name__}:{name}", "--group", "kv"
    done, shown = rehearse(*arguments, "--json"), rehearse(*arguments)
    failed, other = json.loads(done.stdout)["groups"]
    assert (done.exit_code, shown.exit_code, failed["step"], other["ok"]) == (1, 1, step, True), done.output
    assert list(failed["failures"]) == (BAD if group == "many" else [])
    assert all(each in shown.stderr for each in (text, *failed["failures"])), shown.stderr


def test_rehearse_traceback_shows_only_frames_of_user_code(backup):
    shown = rehearse(backup, "--group", "one=support.carts:Cart2").stderr
    (frame,) = (line for line in shown.splitlines() if line.startswith("  File "))
    assert "carts.py" in frame and frame.endswith("in migrate")


def test_rehearse_exits_with_code_2_for_a_corrupt_backup_or_invalid_arguments(backup, tmp_path):
    data = backup.read_bytes()
    (tmp_path / "cut").write_bytes(data[:-1])
    for damaged in (b"", data + b"\n", data.replace(b"\n", b"\r\n"), b"\xef\xbb\xbf" + data, gzip.compress(data)):
        assert rehearse("-", "--group", "kv", input=damaged).exit_code == 2
    for arguments in ([backup], [backup, "--group", "none"], [tmp_path / "cut", "--group", "kv"], [tmp_path / "no"]):
        assert rehearse(*arguments).exit_code == 2
    with pytest.raises(MalformedMessage):
        raftplug.open_backup(Items, tmp_path / "cut")


def test_with_key_sets_a_local_objects_key_for_reads_calls_and_timers():
    alice, bob = with_key(Cart(), "alice"), with_key(Cart(), "bob")
    assert [each.whole()["key"] for each in (alice, bob, Cart())] == ["alice", "bob", ""]
    bob.checkout_in(1)
    for call, owner in ((alice.checkout, "alice"), (lambda: advance(bob, 1), "bob")):
        with pytest.raises(Empty) as caught:
            call()
        assert caught.value.owner == owner


def test_rehearse_does_not_import_a_machine_module_named_in_the_backup(backup, monkeypatch):
    name = MachineName("support.carts:Cart", ("Cart",))
    monkeypatch.setattr("raftplug.offline.rehearsal.replica.description_of", lambda _: Description(name))
    done = rehearse(backup, "--group", "one")
    assert done.exit_code == 2 and "which code to load" in done.stderr
