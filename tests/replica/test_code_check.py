"""A check of edited code that outlasts a node's startup goes on in the background, and nothing runs before its end."""

from dataclasses import make_dataclass

import pytest

import raftplug
from raftplug.classes.keyed import object_check
from raftplug.errors import Unavailable
from raftplug.testing import VirtualCluster


def release(field):
    voucher = make_dataclass("Voucher", [(field, int, 0)])

    class Account(raftplug.Replicated):
        types = raftplug.Types(Voucher=voucher)
        code_version = field

        def __init__(self):
            self.items = []

        @raftplug.replicated
        def put(self, is_voucher):
            self.items = [voucher(500) if is_voucher else 500]

        def cents(self):
            return getattr(self.items[0], field, self.items[0])

    return Account


OLD, NEW = release("cents"), release("amount")


def problems(node):
    return {each["code"] for each in node.status()["problem_details"]}


@pytest.mark.parametrize("has_voucher", [False, True])
def test_replica_votes_but_answers_nothing_until_it_has_checked_every_object(monkeypatch, has_voucher):
    with VirtualCluster(raftplug.keyed(OLD)) as cluster:
        accounts = raftplug.objects(OLD, cluster.client)
        for key in "abc":
            accounts[key].put(has_voucher and key == "c")
        cluster.sleep(1)
        cluster.nodes.pop("n3").stop()
        cluster._machine = raftplug.keyed(NEW)
        monkeypatch.setattr(object_check, "_AT_STARTUP_S", 0)
        with monkeypatch.context() as paused:
            paused.setattr("raftplug.replica.classes.code_check.CodeCheck.deadline", lambda _: 1 << 62)
            cluster.restart("n3")
            node = cluster.nodes["n3"]
            cluster.nodes.pop("n2").stop()
            accounts["a"].put(False)  # This needs the vote of n3.
            assert (node.status()["ready"], node._is_checking()) == (False, True)
            assert "checking_objects" in problems(node)
            with pytest.raises(Unavailable, match="checking the stored objects against the changed code: 1 of 3"):
                raftplug.objects(NEW, node, 1)["c"].cents()
        accounts["a"].put(False)
        cluster.wait_until(lambda: not node._is_checking())
        if has_voucher:
            cluster.wait_until(lambda: "code_needed" in problems(node))
            assert accounts["c"].cents() == 500
        else:
            assert raftplug.objects(NEW, node)["c"].cents() == 500
