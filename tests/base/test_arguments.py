"""Tests that the public APIs validate arguments consistently, above all timeouts, and before they take any action."""

from __future__ import annotations

import math
import queue
import sys
from collections.abc import Callable, Iterator
from decimal import Decimal
from fractions import Fraction
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

import raftplug
from raftplug import arguments, core
from raftplug.base.constants import NEVER
from raftplug.cli import main
from raftplug.errors import InvalidArgument
from raftplug.node import node as node_module
from raftplug.node.monitoring.events import Subscription
from raftplug.storage.records import MemoryStorage
from raftplug.transport.embedded_server import EmbeddedServer
from raftplug.transport.memory import MemoryCluster, MemoryHub


class Float:
    """Supports only conversion to float, like a numpy number."""

    def __float__(self) -> float:
        return 2.5


class Index:
    def __index__(self) -> int:
        return 3


class Raises:
    """Raises on every conversion, including `repr`."""

    def __float__(self) -> float:
        raise RuntimeError("no number")

    def __index__(self) -> int:
        raise RuntimeError

    def __repr__(self) -> str:
        raise RuntimeError


class Name(str):
    """A subclass of str, which ids and group names must not be."""


NO_LIMIT = [None, math.inf, sys.maxsize, 2.0**63, 1e300, 10**400, Decimal("Infinity")]
TIMES = [5, 0, 0.0, 2.5, Decimal("2.5"), Fraction(5, 2), Float(), Index()]
NO_TIMES = [math.nan, Decimal("NaN"), True, False, "1", b"1", memoryview(b"1"), [], 1j, object(), Raises()]
NEGATIVE = [-1, -0.001, -math.inf, -(10**400), Decimal(-1)]


class Sum(raftplug.StateMachine):
    def __init__(self) -> None:
        self.value = 0

    def apply_transition(self, transition: Any) -> Any:
        self.value += transition
        return self.value

    def query(self, request: Any) -> Any:
        return self.value


@pytest.fixture
def node(core: Any, monkeypatch: pytest.MonkeyPatch) -> Iterator[raftplug.Node]:
    """Run an in-memory, single-node cluster that has committed one transition."""
    monkeypatch.setattr(node_module, "chosen_core", core)
    monkeypatch.setitem(MemoryHub._named, "arguments", MemoryHub())
    storage = MemoryStorage("n1", cluster=bytes(range(16)))
    with raftplug.Node(
        "n1", peers=["n1"], url="memory://arguments", storage=storage, state_machine=Sum(), bootstrap=True
    ) as node:
        assert node.propose(1, timeout=30).result(30) == 1
        yield node


@pytest.mark.parametrize("value", NO_LIMIT, ids=repr)
def test_none_infinity_and_huge_timeouts_mean_no_limit(value: Any) -> None:
    assert arguments.seconds(value) is None
    assert core.ends_at(7, value) == NEVER


@pytest.mark.parametrize("value", TIMES, ids=lambda value: type(value).__name__)
def test_timeout_argument_accepts_any_real_number_type(value: Any) -> None:
    number = arguments.seconds(value)
    assert number == (3.0 if isinstance(value, Index) else float(value))
    assert core.ends_at(7, value) == 7 + int(number * 1e6)


@pytest.mark.parametrize("value", [*NO_TIMES, *NEGATIVE], ids=lambda value: type(value).__name__)
def test_timeout_checks_reject_non_numbers_nan_and_negative_values(value: Any) -> None:
    for check in (arguments.seconds, lambda given: core.ends_at(0, given), lambda g: arguments.finite(g, "x")):
        with pytest.raises(InvalidArgument, match="number of seconds"):
            check(value)


@pytest.mark.parametrize("value", NEGATIVE, ids=repr)
def test_negative_timeout_counts_as_zero_where_past_deadlines_are_allowed(value: Any) -> None:
    assert arguments.seconds(value, past=True) == 0


@pytest.mark.parametrize("value", [-1, 11, 5.0, True, "5", None, math.nan, math.inf, sys.maxsize, 10**400, Raises()])
def test_whole_number_check_rejects_non_integers_and_out_of_range_values(value: Any) -> None:
    with pytest.raises(InvalidArgument, match="x must be a whole number from 0 to 10"):
        arguments.whole(value, "x", 0, 10)


def test_whole_number_check_accepts_an_object_that_implements_index() -> None:
    assert arguments.whole(Index(), "x", 0, 10) == 3


def test_future_accepts_any_numeric_timeout_and_rejects_other_values(core: Any) -> None:
    future, done = core.Future(), core.Future()
    done.set_result(1)
    for value in (*NO_LIMIT, *TIMES, *NEGATIVE):
        assert done.result(value) == 1 and done.exception(value) is None
    for value in (0, -1, -math.inf, Fraction(1, 1000)):
        for wait in (future.result, future.exception):
            with pytest.raises(TimeoutError):
                wait(value)
    for value in NO_TIMES:
        for each in (future.result, future.exception, done.result, done.exception):
            with pytest.raises(InvalidArgument):
                each(value)


@pytest.mark.slow_cases
def test_node_methods_accept_valid_timeouts_and_reject_invalid_ones_without_stopping(node: raftplug.Node) -> None:
    calls: list[Callable[[Any], Any]] = [
        lambda timeout: node.propose(1, timeout=timeout),
        lambda timeout: node.read(lambda machine: machine.value, timeout=timeout),
        lambda timeout: node.read_async(lambda machine: machine.value, timeout=timeout),
    ]
    for call in calls:
        for value in (*NO_LIMIT, 5, 2.5, Decimal("2.5"), Float(), Index()):
            answer = call(value)
            assert (answer if isinstance(answer, int) else answer.result(30)) > 0
        for value in (*NO_TIMES, *NEGATIVE):
            with pytest.raises(InvalidArgument):
                call(value)
    assert node.join(0) is False and node.join(-1) is False and node.join(Fraction(1, 1000)) is False
    for value in NO_TIMES:
        with pytest.raises(InvalidArgument):
            node.join(value)
    assert node.failure is None
    assert node.propose(0).result(30) > 1


@pytest.fixture
def client(node: raftplug.Node) -> Iterator[raftplug.Client]:
    with raftplug.Client(url="memory://arguments") as client:
        assert client.read(None, 30) == 1
        yield client


@pytest.mark.slow
def test_client_methods_accept_valid_timeouts_and_reject_invalid_ones(client: raftplug.Client, tmp_path: Path) -> None:
    calls: dict[str, Callable[[Any], Any]] = {
        "propose": lambda timeout: client.propose(1, timeout),
        "propose_async": lambda timeout: client.propose_async(1, timeout).result(30),
        "read": lambda timeout: client.read(None, timeout),
        "read_async": lambda timeout: client.read_async(None, timeout).result(30),
        "status": lambda timeout: client.status(timeout),
        "members": lambda timeout: client.members(timeout),
        "change_members": lambda timeout: client.change_members("list", timeout=timeout),
        "wait_for_voter": lambda timeout: client.wait_for_voter("n1", timeout),
        "transfer_leadership": lambda timeout: client.transfer_leadership("n1", timeout),
    }
    for name, call in calls.items():
        for value in (*NO_LIMIT, 20, Decimal(20)):
            assert call(value), (name, value)
    calls["replace"] = lambda timeout: client.change_members("replace", "n1", "n2", timeout=timeout)
    calls["snapshot"] = lambda timeout: client.snapshot(timeout=timeout)
    calls["backup"] = lambda timeout: client.backup(tmp_path / "file", timeout=timeout)
    for name, call in calls.items():
        for value in (*NO_TIMES, *NEGATIVE):
            with pytest.raises(InvalidArgument):
                call(value)
            assert client.propose_async(0).result(30) > 0, (name, value)
    assert client.sleep_async(0.001).result(30) is None
    for value in (*NO_TIMES, *NEGATIVE):
        with pytest.raises(InvalidArgument, match="delay must be"):
            client.sleep_async(value)
    assert client.read(None, 30) > 1


def test_invalid_client_arguments_raise_invalid_argument_and_leave_the_client_usable(
    client: raftplug.Client, tmp_path: Path
) -> None:
    odd = [object(), Raises(), 1.5, [], b"n1", "", "a b", "n" * 65, -1, True, 1 << 63, Name("n1")]
    calls: list[Callable[[Any], Any]] = [
        lambda value: client.change_members("add", value),
        lambda value: client.change_members("replace", value, "n2"),
        lambda value: client.change_members(value, "n1"),
        lambda value: client.wait_for_voter(value, 0.1),
        lambda value: client.transfer_leadership(value, 0.1),
        lambda value: client.snapshot(value, 0.1),
        lambda value: client.backup(tmp_path / "file", id=value, timeout=0.1),
        lambda value: client.read(None, consistency=value),
    ]
    for call in calls:
        for value in odd:
            with pytest.raises(InvalidArgument):
                call(value)
    for value in (object(), 1.5, [], -1, True, 1 << 63):
        with pytest.raises(InvalidArgument):
            client.propose(1, 30, sequence=value)
    for value in (object(), 1.5, [], Raises()):
        with pytest.raises(InvalidArgument):
            client.backup(value)
        with pytest.raises(InvalidArgument):
            client.backup(tmp_path / "file", progress=value)
    assert list(tmp_path.iterdir()) == []
    assert client.read(None, 30) == 1


@pytest.mark.parametrize("value", [object(), Raises(), 5, b"n1", "", "a b", [], Name("g")])
def test_node_and_client_reject_an_invalid_id_group_settings_or_peers_argument(value: Any) -> None:
    given: dict[str, Any] = {"redis": "memory://x", "storage": MemoryStorage("n1", cluster=bytes(16))}
    given |= {"state_machine": Sum()}
    if type(value) is not int:
        with pytest.raises(InvalidArgument):
            raftplug.Node(value, **given)
    for more in ({"group": value}, {"settings": value or 1}, {"peers": [value] if type(value) is not int else value}):
        with pytest.raises(InvalidArgument):
            raftplug.Node("n1", **{**given, **more})
    for more in ({"group": value}, {"settings": value or 1}):
        with pytest.raises(InvalidArgument):
            raftplug.Client("memory://x", **more)


class Duck:
    """A duck-typed transport with only the two methods that used to be sufficient."""

    def send_message(self, to_id: Any, message: bytes) -> None:
        pass

    def receive_messages(self) -> list[bytes]:
        return []


def test_invalid_cluster_settings_path_and_lead_reluctance_raise_invalid_argument() -> None:
    given: Any = {"storage": MemoryStorage("n1", cluster=bytes(16)), "state_machine": Sum()}
    for value in (Duck(), object(), 5, Raises()):
        with pytest.raises(InvalidArgument, match=r"cluster must be a raftplug\.Cluster"):
            raftplug.Node("n1", cluster=value, **given)
        with pytest.raises(InvalidArgument, match=r"cluster must be a raftplug\.Cluster"):
            raftplug.Client(cluster=value, id="~c")
        if not isinstance(value, str):
            with pytest.raises(InvalidArgument, match="settings file must be a path"):
                raftplug.Settings.load(value)
    for reluctance in (1_001, (1 << 40) - 1):
        with pytest.raises(InvalidArgument, match="lead_reluctance must be at most 1000"):
            raftplug.Settings(lead_reluctance=reluctance).validate()


def test_node_rejects_a_string_as_peers() -> None:
    storage = MemoryStorage("n1", cluster=bytes(16))
    with pytest.raises(InvalidArgument, match="peers must be a list of ids, not 'n1'"):
        raftplug.Node("n1", peers="n1", url="memory://x", storage=storage, state_machine=Sum(), bootstrap=True)


def test_redis_argument_is_an_alias_of_url_and_exactly_one_transport_is_required() -> None:
    storage = MemoryStorage("n1", cluster=bytes(16))
    raftplug.Node("n1", redis="memory://x", storage=storage, state_machine=Sum())
    raftplug.Client(redis="memory://x").close()
    for both in ({"url": "memory://x", "redis": "memory://x"}, {"url": "memory://x", "redis": "memory://y"}):
        with pytest.raises(InvalidArgument, match="url= and redis= are two names of one argument"):
            raftplug.Node("n1", storage=storage, state_machine=Sum(), **both)
        with pytest.raises(InvalidArgument, match="url= and redis= are two names of one argument"):
            raftplug.Client(**both)
    for none_or_two in ({}, {"url": "memory://x", "cluster": MemoryCluster(MemoryHub(), "n1")}):
        with pytest.raises(InvalidArgument, match="give either url="):
            raftplug.Node("n1", storage=storage, state_machine=Sum(), **none_or_two)


def test_subscription_validates_its_timeout_capacity_and_event_kinds() -> None:
    subscription = Subscription("n1")
    for value in (0, -1, -math.inf, Fraction(1, 1000)):
        assert subscription.get(value) is None
    for value in NO_TIMES:
        with pytest.raises(InvalidArgument):
            subscription.get(value)
    for most in (0, -1, 1.5, None, math.inf, sys.maxsize, True):
        with pytest.raises(InvalidArgument):
            Subscription("n1", most=most)  # type: ignore[arg-type]
    for kind in (1, Raises(), [], "x" * 10_000):
        with pytest.raises(InvalidArgument):
            Subscription("n1", [kind])  # type: ignore[list-item]
    subscription.close()
    for value in (*NO_LIMIT, *TIMES):
        assert subscription.get(value) is None


def _replica(core: Any, **more: Any) -> raftplug.Replica:
    hub = MemoryHub()
    given: dict[str, Any] = {
        "id": 0,
        "peer_ids": [1, 2],
        "cluster": MemoryCluster(hub, 0),
        "state_machine": Sum(),
        "snapshot_delta": 0,
        "noop_transition": 0,
        "heartbeat_timeout": 0.1,
        "election_timeout_range": (0.3, 0.6),
    }
    return raftplug.Replica(core=core, **{**given, **more})


def test_replica_validates_its_timeouts_snapshot_delta_and_peer_ids(core: Any) -> None:
    for value in (*NO_TIMES, *NEGATIVE, *NO_LIMIT, 0):
        with pytest.raises(InvalidArgument):
            _replica(core, heartbeat_timeout=value)
        for pair in ((value, 1), (0.3, value), value):
            with pytest.raises(InvalidArgument):
                _replica(core, election_timeout_range=pair)
    for value in (-1, 1.5, None, math.nan, math.inf, sys.maxsize, True, "10", Raises()):
        with pytest.raises(InvalidArgument):
            _replica(core, snapshot_delta=value)
    for value in (None, 1.5, "12", b"12", object(), [None], [1.5]):
        with pytest.raises(InvalidArgument):
            _replica(core, peer_ids=value)
    for given in (
        {"heartbeat_timeout": Fraction(1, 10)},
        {"election_timeout_range": [Decimal("0.3"), 1]},
        {"heartbeat_timeout": 1e-9, "election_timeout_range": (2e-9, 2e-9)},
        {"heartbeat_timeout": 0.0015, "election_timeout_range": (0.003, 0.003)},
        {"snapshot_delta": Index()},
    ):
        replica = _replica(core, **given)
        replica._cluster.halt = lambda: True  # type: ignore[method-assign]
        replica.start(queue.SimpleQueue(), queue.SimpleQueue())


@pytest.mark.parametrize("given", [{"binary": 5}, {"binary": Raises()}, {"arguments": "--x"}, {"arguments": [1]}])
def test_embedded_server_rejects_an_invalid_binary_or_arguments(given: Any) -> None:
    with pytest.raises(InvalidArgument):
        EmbeddedServer(**given)


@pytest.mark.slow_cases
@pytest.mark.parametrize("value", ["nan", "inf", "-inf", "-1", "0", "1e999", "", "1x", "True", "0x10", "1e300"])
@pytest.mark.parametrize(
    "words",
    [
        ("propose", "1", "--timeout"),
        ("read", "1", "--timeout"),
        ("status", "--timeout"),
        ("members", "list", "--timeout"),
        ("members", "remove", "n1", "--timeout"),
        ("snapshot", "--timeout"),
        ("backup", "file", "--timeout"),
        ("bench", "--seconds"),
    ],
    ids=lambda words: " ".join(words),
)
def test_duration_options_reject_anything_but_a_finite_positive_number(words: tuple[str, ...], value: str) -> None:
    redis = [] if words[0] == "bench" else ["--redis", "memory://nobody"]
    result = CliRunner().invoke(main, [*words, value, *redis])
    assert result.exit_code == 2, result.output
    assert "duration above 0" in result.output
