"""Nodes recover from kinds of power-loss corruption that have kept other systems from starting."""

import os
import shutil

import pytest

import raftplug
from support.carts import Cart
from support.deployment import IDS, Deployment

pytestmark = pytest.mark.slow


def lose_the_database(directory, older):
    """kubernetes/kubernetes#88574: etcd finds no database for its snapshot."""
    shutil.rmtree(directory / "machines")


def put_the_database_behind_the_snapshot(directory, older):
    """etcd-io/etcd#7628."""
    shutil.rmtree(directory / "machines")
    shutil.copytree(older / "machines", directory / "machines")


def empty_the_small_files(directory, older):
    """hashicorp/consul#1221."""
    for path in directory.iterdir():
        if path.is_file() and path.suffix not in (".a", ".b"):
            os.truncate(path, 0)


def put_text_into_the_log(directory, older):
    """canonical/microk8s#2997: dqlite finds foreign bytes in the header of a batch."""
    (path,) = (each for each in directory.glob("raftplug.journal.0*") if b"coffee" in each.read_bytes())
    data = bytearray(path.read_bytes())
    end = data.index(b"coffee")
    data[end - 96 : end] = b"foreign " * 12
    path.write_bytes(data)


@pytest.mark.parametrize(
    "damage", [lose_the_database, put_the_database_behind_the_snapshot, empty_the_small_files, put_text_into_the_log]
)
def test_two_of_three_nodes_recover_automatically_from_power_loss_corruption(tmp_path, damage):
    settings = raftplug.Settings(keep_entries=1, min_free_disk_bytes=0)
    with Deployment(tmp_path, {"a": lambda: raftplug.keyed(Cart)}, settings=settings) as d:
        d.start()
        cart = raftplug.objects(Cart, d.client())["a"]
        copies = {id: [] for id in IDS}
        for _ in range(2):
            cart.add("tea")
            d.sleep(1)
            for id in IDS:
                d.client().snapshot(id)
                copies[id].append(d.root / d.copy(id))
        for item in ("coffee", "tea", "tea"):
            cart.add(item)
        d.sleep(1)
        for id in IDS:
            d.kill(id)
        for id in IDS[:2]:
            damage(d.root / id, copies[id][0])
        d.start()
        d.until(lambda: all(d.has_caught_up(id) and not d.codes(id) for id in IDS))
        d.stop(IDS[2])
        assert (cart.count("tea"), cart.count("coffee")) == (4, 1)
