"""A migration that failed for the whole group is retried after a correction of the data, without a restart."""

import pytest

import raftplug
from raftplug.client.objects import corrections
from raftplug.client.objects.export import show_object
from raftplug.testing import VirtualCluster


class Account(raftplug.Replicated):
    def __init__(self):
        self.amount = "0"

    @raftplug.replicated
    def put(self, amount):
        self.amount = amount


class Converted(Account):
    version = 2

    def migrate(self, old_version):
        self.amount = float(self.amount)


@pytest.mark.slow
@pytest.mark.parametrize(("key", "deletes"), [(None, False), ("a", False), ("a", True)])
def test_failed_migration_is_retried_after_each_correction_or_deletion(key, deletes):
    def machine(kind):
        named = type("App", (kind,), {})
        return raftplug.keyed(named) if key else named

    def correct(text):
        seen = corrections.preview(client, key, text, as_is=False, secrets=False, timeout=10)
        corrections.correct(client, seen, "a typing error", 10)
        cluster.sleep(1)

    def reports_failure():
        return "migration_failed" in str(client.status())

    with VirtualCluster(machine(Account)) as cluster:
        client = cluster.client
        client.propose({"key": key, "call": ["put", "1,5"]} if key else ["put", "1,5"])
        if key:
            client.propose({"key": "b", "call": ["put", "1.5"]})
        cluster._machine = machine(Converted)
        for node in list(cluster.nodes):
            cluster.restart(node)
        cluster.sleep(10)
        correct('{"amount": "1;5"}')
        assert show_object(client, key)["version"] == 1
        assert reports_failure()
        if deletes:
            del raftplug.objects(Converted, client)[key]
            cluster.sleep(1)
        else:
            correct('{"amount": "1.5"}')
        assert show_object(client, key and "b")["state"] == {"amount": 1.5}
        assert not reports_failure()
