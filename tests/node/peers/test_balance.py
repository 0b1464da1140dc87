"""The leaders of many groups stay spread over the nodes."""

from collections import Counter

import pytest

from raftplug.base.settings import Settings
from support.deployment import IDS, Deployment, Ledger

GROUPS = {f"g{number}": Ledger for number in range(15)}


@pytest.fixture
def d(tmp_path):
    with Deployment(tmp_path, GROUPS) as deployment:
        deployment.start().sleep(4)
        yield deployment


def led(d):
    return Counter(d.nodes["n1"].leaders().values())


@pytest.mark.slow_cases
@pytest.mark.parametrize("end", [Deployment.stop, Deployment.kill])
def test_leaders_are_spread_after_a_rolling_restart(d, end):
    for id in IDS:
        end(d, id)
        d.sleep(1.5)
        d.start(id).sleep(1)
    d.sleep(6)
    assert all(3 <= led(d)[id] <= 7 for id in IDS), led(d)


@pytest.mark.slow
def test_node_with_lead_reluctance_leads_no_group_after_a_restart(d):
    d.restart("n3", settings=Settings(lead_reluctance=1))
    d.sleep(6)
    assert not led(d)["n3"]


@pytest.mark.slow
def test_balancing_does_not_undo_transfer_leadership(d):
    d.sleep(15)
    for group in GROUPS:
        d.client(group).transfer_leadership("n1")
    d.forget_clients()
    d.sleep(6)
    assert led(d) == {"n1": len(GROUPS)}
