"""Tests that a copy (a restored or recovered cluster) never displaces an original that kept working.

A *drill* runs a copy under another key prefix.  tests/proof/operator_copies.py searches random scenarios.
"""

import contextlib
import os
import random
import shutil

import pytest

from raftplug import Node
from raftplug.errors import WrongDirectory
from raftplug.identity.verdicts import Remedy
from raftplug.node.start.last_location import LastLocation, place_of
from raftplug.offline.recovery import recover
from raftplug.offline.restore import restore
from raftplug.transport.embedded_server import EmbeddedServer
from support.deployment import IDS, Deployment, Ledger

KINDS = pytest.mark.parametrize("kind", ["clone", "recovered"])


@pytest.fixture
def site(tmp_path):
    """Run the single-node cluster "prod", with a backup and a later write."""
    with Deployment(tmp_path, peers=["n1"], cluster="prod") as deployment:
        write(deployment.start("n1").nodes["n1"], "old")
        deployment.client().backup(tmp_path / "backup")
        write(deployment.nodes["n1"], "new")
        deployment.sleep(4)
        yield deployment


def write(node, item):
    assert node is not None
    node.propose(item, timeout=30).result()
    return node


def items(node):
    assert node is not None and node.failure is None
    return node.read(None, timeout=30)


def tries(site, id, directory=None, **options):
    """Start a node and return it, or return None if startup is refused."""
    try:
        return site.launch(id, directory, **options)
    except WrongDirectory as error:
        refusal = str(error)
    assert "take_over=True" in refusal
    return None


def copied(site, kind="clone"):
    """Restore or recover a copy of the cluster, and return a function that starts it with `tries`."""
    id, directory = ("c1", "c1") if kind == "clone" else ("n1", site.copy("n1"))
    if kind == "clone":
        restore(site.root / "backup", site.root / id, id=id, peers=[id])
    else:
        recover(site.root / directory, id)
    site.sleep(1)
    return lambda **options: tries(site, id, directory, **options)


@pytest.mark.slow_cases
@KINDS
def test_copy_that_ran_elsewhere_cannot_displace_an_idle_restarted_original(site, kind):
    start = copied(site, kind)
    write(start(**site.elsewhere("drill")), "drill").stop()
    site.restart("n1")
    assert not start() and items(site.nodes["n1"]) == ["old", "new"]


@pytest.mark.slow_cases
@pytest.mark.parametrize("kind", ["files", "recovered"])
def test_copied_directory_that_ran_elsewhere_is_refused_while_the_original_node_runs(site, kind):
    directory = site.copy("n1")
    if kind == "recovered":
        recover(site.root / directory, "n1")
    items(drill := site.launch("n1", directory, **site.elsewhere("drill")))
    drill.stop()
    assert not tries(site, "n1", directory) and items(site.nodes["n1"]) == ["old", "new"]


@pytest.mark.slow_cases
@KINDS
def test_returning_original_stops_a_copy_that_started_during_its_downtime(site, kind):
    start = copied(site, kind)
    site.stop()
    items(copy := start())
    assert items(tries(site, "n1")) == ["old", "new"] and copy.failure


@pytest.mark.slow
@KINDS
def test_original_that_wrote_just_before_being_killed_still_displaces_its_copy(site, kind):
    start = copied(site, kind)
    residence = site.root / "n1" / "residence"
    noted, records = residence.read_bytes(), dict(site.hub.records)
    write(site.nodes["n1"], "last")
    site.kill("n1")
    site.hub.records.update(records)
    residence.write_bytes(noted)  # A real kill leaves the last periodic note, which is older than the journal.
    os.utime(residence, (0, residence.stat().st_mtime - 2.9))
    items(copy := start())
    assert items(tries(site, "n1")) == ["old", "new", "last"] and copy.failure


@pytest.mark.slow_cases
@KINDS
@pytest.mark.parametrize("hours", [-3, 3])
@pytest.mark.parametrize("is_flushed", [False, True])
def test_copy_with_a_skewed_clock_does_not_displace_a_running_cluster(site, kind, hours, is_flushed):
    with site.skewed(3600 * hours):
        start = copied(site, kind)
        if is_flushed:
            site.hub.records.clear()
        copy = start()
    site.sleep(10)
    assert (not copy or copy.failure) and items(site.nodes["n1"]) == ["old", "new"]


@pytest.mark.slow
@KINDS
@pytest.mark.parametrize("end", ["runs", "stops", "is killed"])
@pytest.mark.parametrize("ahead", ["where it is made", "everywhere"])
def test_copy_with_a_fast_clock_does_not_displace_an_original_that_wrote_later(site, kind, end, ahead):
    def run_copy():
        with site.skewed(3600 * (ahead == "everywhere")):
            items(copy := start())
        site.sleep(1)
        return copy

    site.stop()
    with site.skewed(3600):
        start = copied(site, kind)
    run_copy().stop()
    site.hub.records.clear()
    write(site.start("n1").nodes["n1"], "newer")
    site.sleep(1)
    site.stop()
    copy, records = run_copy(), dict(site.hub.records)
    if end != "runs":
        copy.stop()
        site.hub.records.update(records if end == "is killed" else {})
    assert items(tries(site, "n1")) == ["old", "new", "newer"] and (copy.failure or end != "runs")


@pytest.mark.slow
@pytest.mark.parametrize("hours", [-3, 3])
def test_old_node_is_refused_after_a_restore_even_if_the_clocks_differ(site, hours):
    site.stop()
    site.sleep(1)
    with site.skewed(3600 * hours):
        items(new := copied(site)())
    assert not tries(site, "n1") and items(new) == ["old"]


@pytest.mark.slow
def test_copy_with_a_different_cluster_name_yields_to_the_returning_original(site):
    site.stop()
    copy = write(copied(site)(cluster="staging"), "staging")
    site.sleep(4)
    assert items(tries(site, "n1")) == ["old", "new"] and copy.failure


@pytest.mark.slow
def test_copy_used_for_a_drill_elsewhere_yields_to_the_returning_original(site):
    site.stop()
    start = copied(site)
    write(start(**site.elsewhere("drill")), "drill").stop()
    items(copy := start())
    assert items(tries(site, "n1")) == ["old", "new"] and copy.failure


@pytest.mark.slow_cases
@pytest.mark.parametrize("is_renamed", [False, True])
def test_original_is_refused_if_a_copy_made_while_it_ran_has_newer_writes(site, is_renamed):
    """The copy was restored while the old cluster ran, and has accepted writes since."""
    start = copied(site)
    site.stop()
    new = write(start(), "restored")
    if is_renamed:
        new.stop()
        items(new := start(cluster="eu", renamed={"prod": "eu"}))
        site.sleep(5)
        new.stop()
        new = start(cluster="eu")
    site.sleep(4)
    assert not tries(site, "n1") and items(new) == ["old", "restored"]


def test_original_displaces_a_copy_with_writes_once_it_has_newer_writes_itself(site):
    start = copied(site)
    site.stop()
    write(start(), "stray").stop()
    write(site.start("n1").nodes["n1"], "newer")
    site.stop()
    items(copy := start())
    assert items(tries(site, "n1")) == ["old", "new", "newer"] and copy.failure


def test_restored_copy_is_refused_after_the_operator_goes_back_to_the_original(site):
    site.stop()
    site.sleep(1)
    start = copied(site)
    items(copy := start())
    copy.stop()
    items(old := tries(site, "n1"))
    assert not start() and items(old) == ["old", "new"]


@pytest.mark.slow
def test_old_node_yields_to_a_restored_cluster_that_has_no_run_history_file(site):
    site.stop()
    site.sleep(1)
    start = copied(site)
    write(start(), "restored").stop()
    (site.root / "c1/residence").unlink()
    items(old := tries(site, "n1"))
    assert items(start()) == ["old", "restored"] and old.failure


@pytest.mark.slow
def test_refused_copy_stays_refused_until_it_is_started_with_take_over(site):
    start = copied(site)
    assert not start()
    site.stop()
    write(start(**site.elsewhere("drill")), "drill").stop()
    assert not start() and not start()
    assert items(start(take_over=True)) == ["old", "drill"]


@pytest.mark.slow
@KINDS
def test_take_over_persists_across_restarts_until_the_other_cluster_takes_over(site, kind):
    start, old = copied(site, kind), site.nodes["n1"]
    assert not start()
    new = write(start(take_over=True), "taken")
    assert old.failure
    new.stop()
    assert not tries(site, "n1")
    new = start()
    assert items(new)[-1] == "taken"
    old = tries(site, "n1", take_over=True)
    assert items(old) == ["old", "new"] and new.failure
    old.stop()
    assert not start() and items(tries(site, "n1")) == ["old", "new"]


def test_directory_from_another_prefix_is_refused_where_a_different_cluster_was_killed(site):
    write(site.launch("s1", peers=["s1"], **site.elsewhere("staging")), "staging").stop()
    site.kill("n1")
    assert not tries(site, "s1", peers=["s1"])
    assert items(tries(site, "s1", peers=["s1"], **site.elsewhere("free"))) == ["staging"]


@pytest.mark.slow
def test_cluster_moves_to_another_prefix_or_url_and_back_by_rolling_restarts(tmp_path):
    with Deployment(tmp_path) as site:
        site.start()
        for number, place in enumerate([site.elsewhere("there"), {}, {"url": site.url + "/"}, {}]):
            for id in IDS:
                site.restart(id, **place)
                site.sleep(2)
            assert items(write(site.nodes["n3"], number)) == list(range(number + 1))


@pytest.mark.slow
def test_directory_copy_used_in_a_drill_cannot_rejoin_the_original_cluster(tmp_path):
    with Deployment(tmp_path) as site:
        write(site.start().nodes["n1"], "old")
        site.sleep(1)
        site.stop()
        copies = {id: site.copy(id) for id in IDS}
        drill = [site.launch(id, copies[id], **site.elsewhere("drill")) for id in IDS]
        write(drill[0], "drill")
        for node in drill:
            node.stop()
        write(site.start("n2", "n3").nodes["n2"], "new")
        assert not tries(site, "n1", copies["n1"])
        assert items(tries(site, "n1")) == ["old", "new"]


@pytest.mark.slow
def test_refused_member_can_rejoin_once_its_own_cluster_has_a_leader_again(tmp_path):
    with Deployment(tmp_path) as site:
        write(site.start().nodes["n1"], "old")
        site.client().backup(tmp_path / "backup")
        site.stop("n3")
        site.sleep(2)
        start = copied(site)
        site.stop()
        items(start())
        assert not tries(site, "n3")  # n3 was down during the restore, so it cannot tell that the copy is stale.
        items(site.start("n1", "n2").nodes["n1"])
        assert items(tries(site, "n3")) == ["old"]


@pytest.mark.slow
def test_new_client_finds_the_original_despite_the_discovery_record_of_a_killed_copy(tmp_path):
    with Deployment(tmp_path) as site:
        write(site.start().nodes["n1"], "old")
        site.sleep(1)
        site.stop()
        recover(shutil.move(tmp_path / "n1", tmp_path / "recovered"), "n1")
        write(copy := site.launch("n1", "recovered"), "lost")
        site.sleep(4)
        records = dict(site.hub.records)
        copy.stop()
        site.hub.records.update(records)
        site.start("n2", "n3", take_over=True)
        assert site.client().read(None, timeout=20) == ["old"]


def test_place_of_depends_on_the_server_and_prefix_but_not_on_passwords():
    place = place_of("redis://app:one@host:6379/0?password=one", "p")
    assert place == place_of("redis://app:t@o@host:6379/0?password=two", "p")
    assert place not in (place_of("redis://host:6379/1?password=one", "p"), place_of("redis://host:6379/0", "q"))


@pytest.mark.slow
def test_corrupt_run_history_file_does_not_prevent_startup(site):
    site.stop()
    file, draw = site.root / "n1" / "residence", random.Random(1)
    whole = file.read_bytes().rstrip()
    for _ in range(500):
        at = draw.randrange(len(whole))
        file.write_bytes(whole[:at] + bytes(draw.choices(b'[]",0e-\xff', k=draw.randrange(3))) + whole[at + 1 :])
        residence = LastLocation(int, str(file.parent), ["prefix", "servers"])
        residence.load(bytes.fromhex(whole[2:34].decode()), "prod", take_over=False)
        assert not residence.is_barred
    file.write_bytes(bytes(2048))
    assert items(tries(site, "n1")) == ["old", "new"]


@pytest.mark.server
@pytest.mark.slow
def test_returning_original_stops_a_recovered_copy_that_shares_its_redis_inbox(tmp_path):
    def start(directory):
        options = {"peers": ["n1"], "bootstrap": True, "state_machine": Ledger()}
        return stack.enter_context(Node("n1", url=server.url, data_dir=tmp_path / directory, **options))

    with EmbeddedServer() as server, contextlib.ExitStack() as stack:
        original = write(start("n1"), "old")
        recover(shutil.copytree(tmp_path / "n1", tmp_path / "copy"), "n1")
        write(original, "new").stop()
        items(copy := start("copy"))
        assert items(start("n1")) == ["old", "new"] and copy.failure


@pytest.mark.slow
def test_node_replaced_by_a_recovery_is_advised_to_join_at_every_startup(site):
    site.stop()
    site.sleep(4)
    recovered = write(copied(site, "recovered")(), "later")
    site.sleep(4)
    recovered.stop()
    for _ in range(3):
        with pytest.raises(WrongDirectory, match=Remedy.JOIN):
            site.launch("n1")


def test_delayed_run_history_write_does_not_erase_a_recorded_refusal(tmp_path):
    location = LastLocation(int, str(tmp_path), ["prefix", "servers"])
    location.settle(bytes(16))
    jobs = []
    location.submit = jobs.append
    location.save(bytes(16))
    location.save(bytes(16))
    location.bar(bytes(16), Remedy.JOIN)
    (job,) = jobs
    job()
    restarted = LastLocation(int, str(tmp_path), ["prefix", "servers"])
    restarted.load(bytes(16), "", take_over=False)
    assert restarted.remedy is Remedy.JOIN


@pytest.mark.slow
def test_blocked_run_history_write_is_reported_as_disk_stuck(site, monkeypatch):
    monkeypatch.setattr("raftplug.node.start.last_location.write_residence", lambda *_: site.sleep(40))
    site.sleep(30)
    assert "disk_stuck" in site.codes("n1")
    monkeypatch.undo()
    site.until(lambda: "disk_stuck" not in site.codes("n1"))
