"""A new user's typical mistakes with `Replica`, proxies and commands get errors that say how to fix them."""

from dataclasses import dataclass

import pytest

import raftplug
from raftplug.cli.output import with_first_advice
from raftplug.errors import InvalidArgument, InvalidTransition
from support.ports import REFUSED_URL
from support.processes import invoke, refused


class Seats(raftplug.Replicated):
    def __init__(self):
        self.taken = 0

    @raftplug.replicated
    def take(self):
        self.taken += 1


@dataclass
class Step:
    id: int

    def get_id(self):
        return self.id


class Untyped(raftplug.StateMachine):
    def apply_transition(self, transition):
        pass

    def get_pending_transitions(self):
        return [Step(1), Step(2)]


class Typed(Untyped):
    types = raftplug.Types(Step)


class Identifying(Typed):
    def get_id(self, transition):
        return transition.get_id()


def replica(machine, noop, heartbeat=0.5):
    return raftplug.Replica(1, [2, 3], raftplug.Cluster(), machine, 0, noop, heartbeat, (0.75, 0.95))


@pytest.mark.parametrize("noop", [Step(0), None])
@pytest.mark.parametrize("machine", [Typed, Identifying])
def test_replica_accepts_little_raft_timing_and_warns_once_if_the_machine_lacks_get_id(caplog, machine, noop):
    replica(machine(), noop)._propose_pending()
    assert caplog.text.count("return transition.get_id()") == (machine is Typed)


def test_replica_rejects_an_unregistered_dataclass_and_a_too_long_heartbeat_with_advice():
    with pytest.raises(InvalidTransition, match=r"types = raftplug.Types\(Step\)"):
        replica(Untyped(), Step(0))
    with pytest.raises(InvalidArgument, match="longer than the heartbeat"):
        replica(Typed(), None, heartbeat=0.75)


def test_proxy_errors_explain_swapped_arguments_typos_and_attribute_access():
    with raftplug.Client("memory://mistakes") as client:
        for make in (raftplug.proxy, raftplug.async_proxy, raftplug.objects, raftplug.async_objects):
            with pytest.raises(InvalidArgument, match=r"pass \(Seats, client\)"):
                make(client, Seats)
        for name, advice in {"tkae": "did you mean 'take'", "taken": "get_taken", "other": "get_other"}.items():
            with pytest.raises(AttributeError, match=advice):
                getattr(raftplug.proxy(Seats, client), name)


def test_command_errors_suggest_the_next_step():
    refused(invoke("kv", "set", "a", "b"), 2, "Did you mean 'put'")
    refused(invoke("kv", "put", "n", "-1"), 2, "negative number", "then --")
    refused(invoke("kv", "put", "--redis", REFUSED_URL, "--timeout", "1", "--", "n", "-1"), 1, "`raftplug dev`")
    assert "dev" not in with_first_advice("redis db:6379: connection refused")
    assert with_first_advice("another serves the group: open a new client").endswith("run the command again")
