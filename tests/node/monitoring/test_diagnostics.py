"""An error in code that only warns, measures or reports a status never stops a node."""

import logging

import pytest

from raftplug.errors import Unavailable
from raftplug.node.disk_speed import DiskSpeed
from raftplug.node.monitoring.diagnostics import Diagnostics
from raftplug.node.monitoring.health import Health
from raftplug.node.monitoring.overview import Overview
from raftplug.problems import Problem
from raftplug.transport.memory import MemoryCluster
from support.deployment import Deployment, Ledger
from support.world import IDS, World


def fail(*_):
    raise KeyError("oops")


class Leased(Ledger):
    def offline_transition(self):
        return None  # Because this method exists, a sole voter polls the transport's problems.


@pytest.mark.parametrize("component", [DiskSpeed, Health])
def test_error_in_a_periodic_measurement_is_logged_once_and_stops_no_node(core, caplog, monkeypatch, component):
    monkeypatch.setattr(component, "tick", fail)
    world = World(core)
    assert world.result(world.propose(world.elect(), {"add": 1})) == 1
    assert caplog.text.count("the node keeps running") == len(IDS)
    for node in world.nodes.values():
        assert list(node.diagnostics.errors.values()) == ["KeyError: 'oops'"]


def test_diagnostics_record_an_error_even_if_logging_it_fails(monkeypatch):
    monkeypatch.setattr(logging.getLogger("raftplug"), "filters", [fail])
    diagnostics = Diagnostics("n1")
    diagnostics.run(fail)
    assert diagnostics.errors == {"fail": "KeyError: 'oops'"}


@pytest.mark.parametrize(
    ("problems", "text"),
    [
        (fail, "the transport cannot report its problems: KeyError: 'oops'"),
        (lambda _: None, "the transport cannot report its problems: TypeError: 'NoneType' object is not iterable"),
        (lambda _: (OSError("link down"),), "link down"),
    ],
    ids=["raises", "returns None", "returns a tuple of errors"],
)
def test_faulty_problems_method_of_a_transport_appears_in_the_status(tmp_path, monkeypatch, problems, text):
    with Deployment(tmp_path, {"a": Leased}, peers=["n1"]) as cluster:
        node = cluster.start("n1").nodes["n1"]
        monkeypatch.setattr(MemoryCluster, "problems", problems)
        cluster.sleep(10)  # The node also reads the problems whenever it renews its discovery record.
        assert node.status()["problems"] == [text]


def test_status_keeps_the_code_and_remedy_of_a_transport_problem(tmp_path, monkeypatch):
    details = {"code": "broker_down", "text": "the broker is down", "remedy": "start the broker"}
    with Deployment(tmp_path, peers=["n1"]) as cluster:
        node = cluster.start("n1").nodes["n1"]
        cluster.client().propose(1)
        monkeypatch.setattr(MemoryCluster, "problems", lambda _: [Problem(**details)])
        assert node.status()["problem_details"] == [details]


def test_error_in_node_status_raises_unavailable_and_stops_no_node(tmp_path, monkeypatch):
    with Deployment(tmp_path, peers=["n1"]) as cluster:
        node = cluster.start("n1").nodes["n1"]
        with monkeypatch.context() as patch:
            patch.setattr(MemoryCluster, "round_trips", fail)
            with pytest.raises(Unavailable, match="cannot report its status: KeyError: 'oops'"):
                node.status()
        assert node.status()["id"] == "n1"


@pytest.mark.parametrize(("owner", "method"), [(MemoryCluster, "round_trips"), (Overview, "_row")])
def test_error_in_a_clients_status_request_is_logged_and_stops_no_node(tmp_path, caplog, monkeypatch, owner, method):
    with Deployment(tmp_path) as cluster:
        client = cluster.start().client()
        client.propose(1)
        with monkeypatch.context() as patch:
            patch.setattr(owner, method, fail)
            assert [node["role"] for node in client.status()["nodes"]] == [None] * 3
        assert "cannot report its status: KeyError: 'oops'" in caplog.text
        assert client.status()["quorum"]["reachable"] == 3
