"""Many groups on one node share its loop, storage and inbox, but have separate logs and leaders.

The tests cover the loop, quiescence (idle groups stop their heartbeats), and `Node` and the CLI with several groups.
"""

from __future__ import annotations

import contextlib
import json
import random
import struct
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import raftplug
from raftplug.base.constants import LEADER, QUIESCE, QUIESCE_RESPONSE
from raftplug.base.settings import Settings
from raftplug.core import Future
from raftplug.errors import InvalidArgument, MalformedMessage, WrongDirectory
from raftplug.node.deadlines import NEVER, TimerQueue
from raftplug.transport.embedded_server import EmbeddedServer
from support import processes
from support.groups import Adder, World
from support.ports import REFUSED_URL
from support.processes import PEERS, Cluster, refused
from support.processes import server as server
from support.servers import inside
from support.waiting import wait_until

MS = 1_000


def done_at_once(job: Callable[[], None], done: Callable[[BaseException | None], None]) -> None:
    job()
    done(None)


class SlowWorld(World):
    """Simulates an undersized or busy host: each turn of a group's driver takes some of its node's time."""

    VISIT_US = 2_500

    def __init__(self, core: Any, groups: int) -> None:
        self.busy_until = dict.fromkeys(PEERS, 0)
        super().__init__(core, groups=groups)

    def run(self, milliseconds: int) -> None:
        for _ in range(milliseconds):
            self.now += MS
            for id, loop in self.nodes.items():
                if self.now >= self.busy_until[id]:
                    before = self.visits.total()
                    loop.turn()
                    self.busy_until[id] = self.now + self.VISIT_US * (self.visits.total() - before)


@pytest.fixture
def world(core: Any) -> World:
    world = World(core)
    world.elect()
    return world


# ------------------------------------------------------------------------------------------------------------ the loop


def test_timer_queue_returns_each_group_once_and_not_before_its_deadline() -> None:
    timer_queue = TimerQueue()
    deadlines = {"a": 30, "b": 20, "c": NEVER}
    for group, at in deadlines.items():
        timer_queue.arm(group, at)
    timer_queue.arm("a", 10)
    assert timer_queue.due_at == 10
    assert timer_queue.take(5, deadlines.__getitem__) == []
    assert timer_queue.take(25, deadlines.__getitem__) == ["b"]  # a's has moved to 30 meanwhile.
    assert timer_queue.due_at == 30
    assert timer_queue.take(1_000, deadlines.__getitem__) == ["a"]
    assert timer_queue.due_at == NEVER


def test_timer_queue_agrees_with_a_scan_of_all_deadlines() -> None:
    chance, timer_queue, deadlines = random.Random(3), TimerQueue(), {f"g{number}": NEVER for number in range(20)}
    for now in range(2_000):
        for group in chance.sample(sorted(deadlines), 3):
            deadlines[group] = now + chance.choice((0, 1, 5, 50, 300))
            timer_queue.arm(group, deadlines[group])
        due = [group for group, at in deadlines.items() if at <= now]
        assert sorted(timer_queue.take(now, deadlines.__getitem__)) == sorted(due)
        for group in due:
            deadlines[group] = NEVER


@pytest.mark.slow
def test_loop_visits_a_busy_group_far_more_often_than_idle_groups(core: Any) -> None:
    world = World(core, groups=20)
    world.elect()
    world.run(1_000)
    before = world.visits.copy()
    for _ in range(10):
        world.result(world.propose("n1", 1, group="g7"))
    others = [world.visits[group] - before[group] for group in world.names if group != "g7"]
    assert world.visits["g7"] - before["g7"] > 10 * max(others)


@pytest.mark.slow_cases
def test_groups_commit_independently(world: World) -> None:
    assert world.result(world.propose("n1", 5, group="g0")) == 5
    assert world.result(world.propose("n2", 7, group="g1")) == 7
    assert world.result(world.propose("n3", 1, group="g0")) == 6
    world.until(lambda: all(world.driver(id, "g0").machine.value == 6 for id in PEERS))
    assert all(world.driver(id, "g1").machine.value == 7 for id in PEERS)


def test_entry_proposed_during_a_disk_write_is_written_when_that_write_finishes(world: World) -> None:
    leader = world.leader("g0")
    assert leader is not None
    loop, jobs = world.nodes[leader], world.stuck.setdefault(leader, [])
    first, second = world.propose(leader, 1, group="g0"), world.propose(leader, 2, group="g0")
    world.run(1)
    third = world.propose(leader, 3, group="g0")  # While the write of the first two is in progress.
    world.run(2)
    assert len(jobs) == 1
    last = world.driver(leader, "g0").raft.log.last_index
    assert world.driver(leader, "g0").raft.stable < last
    while world.driver(leader, "g0").raft.stable < last:
        assert jobs, "nobody asked for the second write"
        jobs.pop(0)()
        loop.turn()
    world.until(lambda: first.done() and second.done() and third.done())


def test_group_that_waited_for_another_groups_disk_write_is_written_in_the_next_turn(world: World) -> None:
    id, other = world.leader("g0"), world.leader("g1")
    assert id is not None and other is not None
    loop, jobs = world.nodes[id], world.stuck.setdefault(id, [])
    world.propose(id, 1, group="g0")
    world.run(1)
    world.propose(other, 2, group="g1")
    world.run(3)
    assert len(jobs) == 1 and "g1" in loop.inspect().unwritten
    jobs.pop(0)()
    loop.turn()
    assert "g1" in {write.group for write in loop.writing()}


def test_node_removed_from_one_group_keeps_serving_the_others(core: Any) -> None:
    world = World(core)
    world.elect()
    leader = world.leader("g0")
    assert leader is not None
    removed = next(id for id in PEERS if id != leader)
    rest = core.Configuration([id for id in PEERS if id != removed])
    assert world.result(world.propose(leader, 1, group="g0")) == 1
    loop = world.nodes[leader]
    raft = loop.drivers["g0"].raft
    world.until(lambda: set(raft.configuration.directory_ids) == set(PEERS) and raft.commit >= raft.configuration_index)
    loop.call(None, lambda: (loop.mark_ready(loop.drivers["g0"]), raft.change(rest)))
    world.until(lambda: "g0" not in world.nodes[removed].drivers)
    assert world.result(world.propose(removed, 2, group="g1")) == 2
    assert world.result(world.propose(leader, 1, group="g0")) == 2


# --------------------------------------------------------------------------------------------------------------- quiet


def leader_and_led(world: World) -> tuple[str, list[str]]:
    """Return the leader of the first group, and all groups that it leads."""
    leader = world.leader("g0")
    assert leader is not None
    return leader, [group for group in world.names if world.leader(group) == leader]


@pytest.fixture
def quiet(core: Any) -> World:
    """Five quiesced groups."""
    world = World(core, groups=5)
    world.elect()
    world.until(lambda: all_quiet(world))
    return world


def all_quiet(world: World, *ids: str) -> bool:
    return all(driver.raft.quiesced for id in ids or PEERS for driver in world.nodes[id].drivers.values())


@pytest.mark.slow
def test_quiesced_groups_cost_only_one_frame_per_link_and_heartbeat(quiet: World) -> None:
    quiet.visits.clear()
    quiet.frames.clear()
    quiet.run(5_000)
    assert not quiet.visits
    assert all_quiet(quiet)
    assert set(quiet.frames) == {(a, b) for a in PEERS for b in PEERS if a != b}
    assert set(quiet.frames.values()) == {5_000 // quiet.settings.heartbeat_ms}


@pytest.mark.slow
def test_the_heartbeats_of_busy_groups_share_a_frame(core: Any) -> None:
    world = World(core, groups=50, settings=Settings(quiesce_after_ms=0))
    world.elect()
    drivers = world.nodes["n1"].drivers.values()
    # The transfers that spread the leaders have frames of their own.
    world.until(lambda: all(sum(each.leader == id for each in drivers) >= 50 // 3 for id in PEERS))
    world.run(1_000)
    world.frames.clear()
    world.run(1_000)
    # One frame with the heartbeats of all groups, and one with the responses to the peer's heartbeats.
    assert max(world.frames.values()) <= 2 * 1_000 // world.settings.heartbeat_ms + 2


@pytest.mark.slow_cases
def test_proposal_wakes_only_its_own_quiesced_group(quiet: World) -> None:
    leader = quiet.leader("g3")
    follower = next(id for id in PEERS if id != leader)
    for id in (leader, follower):
        assert id is not None
        quiet.visits.clear()
        assert quiet.result(quiet.propose(id, 2, group="g3")) in (2, 4)
        assert set(quiet.visits) == {"g3"}
        quiet.until(lambda: all_quiet(quiet))
        assert quiet.leader("g3") == leader
    assert all(quiet.driver(id, "g3").machine.value == 4 for id in PEERS)


@pytest.mark.slow
def test_read_on_a_quiesced_leader_still_needs_a_quorum(quiet: World) -> None:
    leader = quiet.leader("g2")
    assert leader is not None
    loop, futures = quiet.nodes[leader], [Future(), Future()]
    driver = loop.drivers["g2"]
    loop.call(driver, driver.read, lambda machine: machine.value, futures[0], quiet.now + 1_000 * MS)
    assert quiet.result(futures[0]) == 0
    quiet.until(lambda: all_quiet(quiet))
    quiet.cut.update(PEERS)
    loop.call(driver, driver.read, lambda machine: machine.value, futures[1], quiet.now + 1_000 * MS)
    quiet.until(futures[1].done)
    assert futures[1].exception(0) is not None


def test_group_with_leases_quiesces_and_then_holds_no_lease(core: Any) -> None:
    world = World(core, settings=Settings(lease_ms=450))
    world.elect()
    world.until(lambda: all_quiet(world))
    leader = world.leader("g0")
    assert leader is not None
    loop, future = world.nodes[leader], Future()
    world.cut.update(PEERS)
    driver = loop.drivers["g0"]
    loop.call(driver, driver.read, lambda machine: machine.value, future, world.now + 1_000 * MS, "lease")
    world.until(future.done)
    assert future.exception(0) is not None


@pytest.mark.slow
def test_quiesced_group_replaces_a_lost_leader_within_three_election_timeouts(quiet: World) -> None:
    lost, led = leader_and_led(quiet)
    quiet.cut.add(lost)
    quiet.run(3 * quiet.settings.election_timeout_ms)
    assert all(quiet.leader(group) not in (None, lost) for group in led)
    assert quiet.result(quiet.propose(str(quiet.leader("g0")), 3, group="g0")) == 3
    # The remaining nodes quiesce.  When the lost node returns, it learns the new leaders and catches up.
    quiet.until(lambda: all_quiet(quiet, *(id for id in PEERS if id != lost)))
    quiet.cut.clear()
    quiet.until(lambda: quiet.driver(lost, "g0").machine.value == 3)
    quiet.until(lambda: all_quiet(quiet))
    assert len({quiet.driver(id, group).raft.term for group in led for id in PEERS}) <= len(led)


@pytest.mark.slow
def test_restart_of_a_node_immediately_wakes_the_quiesced_groups_that_it_led(quiet: World) -> None:
    restarted, led = leader_and_led(quiet)
    others = [id for id in PEERS if id != restarted]
    quiet.restart(restarted)
    quiet.run(5)
    assert not any(quiet.driver(id, group).raft.quiesced for id in others for group in led)
    rest = [group for group in quiet.names if group not in led]
    assert not any(quiet.driver(str(quiet.leader(group)), group).raft.quiesced for group in rest)
    quiet.until(lambda: all(quiet.leader(group) for group in quiet.names) and all_quiet(quiet))


@pytest.mark.slow
def test_lagging_follower_prevents_quiescence_but_an_unreachable_one_does_not(quiet: World) -> None:
    leader = quiet.leader("g0")
    assert leader is not None
    behind = next(id for id in PEERS if id != leader)
    driver = quiet.driver(behind, "g0")
    driver.receive, receive = (lambda *_: None), driver.receive  # type: ignore[method-assign]
    quiet.result(quiet.propose(leader, 1, group="g0"))
    quiet.run(5_000)
    assert not quiet.driver(leader, "g0").raft.quiesced
    quiet.cut.add(behind)
    quiet.until(lambda: bool(quiet.driver(leader, "g0").raft.quiesced), 2_000)
    driver.receive = receive  # type: ignore[method-assign]
    quiet.cut.clear()
    quiet.until(lambda: driver.machine.value == 1, 2_000)


@pytest.mark.slow
def test_quiesced_group_wakes_for_a_paused_node_that_missed_a_write(quiet: World) -> None:
    leader = str(quiet.leader("g0"))
    still = next(id for id in PEERS if id != leader)
    quiet.cut.add(still)
    node = quiet.nodes.pop(still)
    quiet.result(quiet.propose(leader, 1, group="g0"))
    quiet.until(lambda: all_quiet(quiet, *quiet.nodes))
    quiet.nodes[still] = node  # It does not know that time has passed, and stays quiesced.
    quiet.cut.clear()
    quiet.until(lambda: quiet.driver(still, "g0").machine.value == 1)


@pytest.mark.slow
def test_partitioned_leader_of_quiesced_groups_steps_down(quiet: World) -> None:
    leader, led = leader_and_led(quiet)
    quiet.cut.update(PEERS)
    quiet.run(3 * quiet.settings.election_timeout_ms)
    assert not any(quiet.driver(leader, group).raft.role == LEADER for group in led)


@pytest.mark.slow
def test_last_leader_contact_of_a_quiesced_group_stays_recent_through_node_heartbeats(quiet: World) -> None:
    quiet.run(3_000)
    follower = next(id for id in PEERS if id != quiet.leader("g0"))
    assert quiet.driver(follower, "g0").status()["contact_ms"] <= 2 * quiet.settings.heartbeat_ms


@pytest.mark.slow
def test_overloaded_nodes_elect_leaders_for_many_groups_with_few_repeated_elections(core: Any) -> None:
    """Too many concurrent elections would time out, never quiesce, and leave ever less time for the rest."""
    world = SlowWorld(core, groups=300)
    world.until(lambda: all(world.leader(group) for group in world.names) and all_quiet(world), 30_000)
    terms = [max(world.driver(id, group).raft.term for id in PEERS) for group in world.names]
    assert sum(terms) <= 1.1 * len(world.names), "hardly any election was held twice"


@pytest.mark.slow_cases
def test_quiesce_after_ms_zero_disables_quiescence(core: Any) -> None:
    world = World(core, settings=Settings(quiesce_after_ms=0))
    world.elect()
    world.run(3_000)
    assert not any(driver.raft.quiesced for loop in world.nodes.values() for driver in loop.drivers.values())


@pytest.mark.slow_cases
@pytest.mark.parametrize("body", [b"", bytes(15), bytes(17)])
def test_malformed_quiesce_message_is_rejected(world: World, body: bytes) -> None:
    for kind in (QUIESCE, QUIESCE_RESPONSE):
        with pytest.raises(MalformedMessage):
            world.driver("n1", "g0").receive("n2", 1, kind, body)


def test_follower_quiesces_only_for_its_leader_with_a_matching_term_and_last_index(core: Any) -> None:
    world = World(core, settings=Settings(quiesce_after_ms=100_000))
    world.elect()
    world.run(1_000)
    leader = world.leader("g0")
    follower, other = (id for id in PEERS if id != leader)
    driver = world.driver(follower, "g0")
    raft = driver.raft
    for source, term, last in ((other, 0, 0), (leader, 1, 0), (leader, 0, 1)):
        assert source is not None
        driver.receive(source, 1, QUIESCE, struct.pack("<QQ", raft.term + term, raft.log.last_index + last))
        driver.turn(world.now, True)
        assert not raft.quiesced
    assert leader is not None
    driver.receive(leader, 1, QUIESCE, struct.pack("<QQ", raft.term, raft.log.last_index))
    driver.turn(world.now, True)
    assert raft.quiesced


def test_follower_ignores_a_quiesce_request_of_a_leader_that_has_since_restarted(core: Any) -> None:
    """Frames of both incarnations arrive in one turn, for example after the follower paused (sim seed 40)."""
    world = World(core, settings=Settings(quiesce_after_ms=100_000))
    world.elect()
    world.run(1_000)
    leader = world.leader("g0")
    follower = next(id for id in PEERS if id != leader)
    assert leader is not None
    raft, old = world.driver(follower, "g0").raft, world.nodes[leader]
    sends: list[Callable[..., None]] = []
    old.drivers["g0"].tap(sent=lambda send: sends.append(send) or send)  # type: ignore[func-returns-value]
    sends[0](follower, QUIESCE, struct.pack("<QQ", raft.term, raft.log.last_index))
    old.turn()
    world.restart(leader)
    world.nodes[leader].turn()
    world.now += MS
    world.nodes[follower].turn()
    assert raft.leader == leader and not raft.quiesced


# -------------------------------------------------------------------------------------------------------- Node and CLI


@contextlib.contextmanager
def running(server: EmbeddedServer, directory: Path, **options: Any) -> Iterator[raftplug.Node]:
    node = raftplug.Node("n1", peers=["n1"], url=server.url, data_dir=directory / "n1", **options)
    with node:
        yield node


def test_node_hosts_several_groups_with_separate_state_machines(server: EmbeddedServer, tmp_path: Path) -> None:
    with running(server, tmp_path, groups={"sums": Adder(), "names": "kv"}, bootstrap=True) as node:
        assert node.propose(3).result(10) == 3
        assert node.propose(4, group="sums").result(10) == 7
        node.propose({"op": "put", "key": "a", "value": 1}, group="names").result(10)
        assert node.read({"op": "get", "key": "a"}, group="names") == 1
        assert node.read(lambda adder: adder.value) == 7
        assert node.leaders() == {"sums": "n1", "names": "n1"}
        sums, names = node.status()["applied"], node.status("names")["applied"]
        node.propose({"op": "put", "key": "a", "value": 1}, group="names").result(10)
        assert node.status()["applied"] == sums and node.status("names")["applied"] > names
        for ask in (node.propose, node.read):
            with pytest.raises(InvalidArgument, match=r"does not host group 'other'; it hosts: names, sums"):
                ask(1, group="other")
        with raftplug.Client(server.url, group="names") as client:
            assert client.read({"op": "get", "key": "a"}) == 1
        with raftplug.Client(server.url, group="sums") as client:
            assert client.propose(1) == 8


@pytest.mark.slow
def test_new_group_can_be_bootstrapped_in_an_existing_data_directory(server: EmbeddedServer, tmp_path: Path) -> None:
    with running(server, tmp_path, groups={"a": Adder()}, bootstrap=True) as node:
        node.propose(1).result(10)
        uuid = inside(node).storage.identity.names_digest
    with pytest.raises(InvalidArgument, match=r"has no group 'b'; its groups are: a; .* bootstrap"):
        running(server, tmp_path, groups={"a": Adder(), "b": Adder()}).__enter__()
    with pytest.raises(WrongDirectory, match="none of the given groups"):
        running(server, tmp_path, groups={"b": Adder()}, bootstrap=True).__enter__()
    with running(server, tmp_path, groups={"a": Adder(), "b": Adder()}, bootstrap=True) as node:
        assert node.propose(1, group="a").result(10) == 2
        assert node.propose(5, group="b").result(10) == 5
        assert inside(node).storage.identity.names_digest == uuid
    with running(server, tmp_path, groups={"a": Adder(), "b": Adder()}) as node:
        assert node.propose(5, group="b").result(10) == 10


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"groups": {}}, "at least one group"),
        ({"groups": {"a": Adder()}, "machine": "kv"}, "groups= must map at least one group"),
        ({"groups": {"a b": Adder()}}, "invalid group name 'a b'"),
        ({}, "give either state_machine=, a state machine, or machine="),
    ],
)
def test_node_rejects_invalid_groups_before_creating_its_directory(
    tmp_path: Path, options: dict[str, Any], text: str
) -> None:
    with pytest.raises(InvalidArgument, match=text):
        raftplug.Node("n1", peers=["n1"], redis=REFUSED_URL, data_dir=tmp_path / "n1", **options)
    assert not (tmp_path / "n1").exists()


@pytest.mark.parametrize(
    ("options", "words"),
    [
        (("--group", "a=kv", "--group", "a=kv"), ("--group a is given twice",)),
        (("--group", "a=kv", "--group", "b"), ("group b has no state machine", "--group b=kv")),
        (("--group", "a="), ("group a has no state machine",)),
        (("--group", "a b=kv"), ("invalid group name 'a b'",)),
        (("--group", "a=nothing"), ("nothing",)),
    ],
)
@pytest.mark.slow
def test_node_command_rejects_invalid_group_options(tmp_path: Path, options: tuple[str, ...], words: Any) -> None:
    more = ("--id", "n1", "--peers", "n1", "--redis", REFUSED_URL, "--data-dir", str(tmp_path / "n1"))
    done = processes.raftplug("node", *more, *options, "--bootstrap")
    assert done.returncode != 0
    assert all(word in done.stderr for word in words), done.stderr
    assert not (tmp_path / "n1").exists()


class TwoGroups(Cluster):
    """Three nodes, each with the groups a and b."""

    def start(self, *names: str, bootstrap: bool = False, join: bool = False, core: str = "auto") -> None:
        """Start nodes, and wait until each is ready."""
        for name in names:
            more = ("--peers", ",".join(PEERS), "--bootstrap") if bootstrap else ()
            more += () if core == "auto" else ("--core", core)
            options = ("--id", name, "--data-dir", str(self.directory / name), "--redis", self.server.url)
            self.processes.launch(name, "node", *options, "--group", "a=kv", "--group", "b=kv", *more)
        for name in names:
            self.nodes[name].wait_for_line(rf"^{name}: node of 2 groups, ")

    def client(self, group: str) -> raftplug.Client:
        return raftplug.Client(self.server.url, group=group)

    def leader_of(self, group: str) -> str:
        """Wait until the group has a running leader, and return its id."""

        def look() -> str | None:
            done = processes.invoke("status", "--redis", self.server.url, "--group", group, "--json")
            leader = json.loads(done.stdout.splitlines()[-1])["leader"] if done.returncode == 0 else None
            return leader if leader in self.nodes else None

        return str(wait_until(look, f"a leader of {group}"))


@pytest.fixture
def two(server: EmbeddedServer, tmp_path: Path) -> Iterator[TwoGroups]:
    cluster = TwoGroups(server, tmp_path)
    try:
        yield cluster
    finally:
        cluster.end()


@pytest.mark.slow
def test_two_groups_have_separate_leaders_and_both_survive_a_killed_node(two: TwoGroups, core: Any) -> None:
    two.start(*PEERS, bootstrap=True, core=core.name)
    with two.client("a") as a, two.client("b") as b:
        a.propose({"op": "put", "key": "k", "value": "of a"})
        b.propose({"op": "put", "key": "k", "value": "of b"})
        a.transfer_leadership("n1")
        b.transfer_leadership("n2")
        wait_until(lambda: (two.leader_of("a"), two.leader_of("b")) == ("n1", "n2"), "two leaders")
        two.kill("n1")
        b.propose({"op": "put", "key": "more", "value": 1})
        a.propose({"op": "put", "key": "more", "value": 2}, 30)
        assert two.leader_of("a") != "n1"
        assert (a.read({"op": "get", "key": "k"}), b.read({"op": "get", "key": "k"})) == ("of a", "of b")
        two.start("n1", core=core.name)
        two.kill("n2")
        a.propose({"op": "put", "key": "last", "value": 3}, 30)
        b.propose({"op": "put", "key": "last", "value": 4}, 30)
        assert (a.read({"op": "get", "key": "more"}), b.read({"op": "get", "key": "more"})) == (2, 1)


@pytest.mark.slow
def test_node_command_refuses_a_group_that_the_data_directory_lacks(two: TwoGroups) -> None:
    two.start("n1", bootstrap=True)
    two.kill("n1")
    options = ("--id", "n1", "--data-dir", str(two.directory / "n1"), "--redis", two.server.url)
    refused(
        processes.raftplug("node", *options, "--group", "a=kv", "--group", "c=kv"),
        2,
        "no group 'c'",
        "a, b",
        "bootstrap",
    )


@contextlib.contextmanager
def two_in_sight(two: TwoGroups, core_name: str) -> Iterator[tuple[raftplug.Node, raftplug.Node]]:
    """Run n1 and n2 in this process, to observe quiescence, and the leader n3 in a subprocess on the given core."""
    with contextlib.ExitStack() as stack:
        nodes = []
        for id in ("n1", "n2"):
            options: Any = {"redis": two.server.url, "data_dir": two.directory / id, "bootstrap": True}
            nodes.append(raftplug.Node(id, peers=PEERS, groups={"a": "kv", "b": "kv"}, **options))
            stack.enter_context(nodes[-1])
        two.start("n3", bootstrap=True, core=core_name)
        for group in ("a", "b"):
            with two.client(group) as client:
                client.propose({"op": "put", "key": "k", "value": 0}, 30)
                client.transfer_leadership("n3", 30)
        wait_until(lambda: all(node.leaders() == {"a": "n3", "b": "n3"} for node in nodes), "n3 leads both")
        sleep_well(*nodes)
        yield nodes[0], nodes[1]


def sleep_well(*nodes: raftplug.Node) -> None:
    wait_until(lambda: all(node.status(group)["quiesced"] for node in nodes for group in ("a", "b")), "all quiet")


@pytest.mark.slow
def test_groups_quiesce_again_after_writes_over_a_real_server(two: TwoGroups, core: Any) -> None:
    with two_in_sight(two, core.name) as (n1, n2):
        term = n1.status("b")["term"]
        for value in (1, 2):
            n1.propose({"op": "put", "key": "k", "value": value}, group="a").result(10)
            assert n2.read({"op": "get", "key": "k"}, group="a") == value
            sleep_well(n1, n2)
        assert n1.status("b")["term"] == term and n1.leaders()["b"] == "n3"


@pytest.mark.slow
def test_quiesced_groups_survive_a_killed_leader_over_a_real_server(two: TwoGroups, core: Any) -> None:
    with two_in_sight(two, core.name) as (n1, n2):
        two.kill("n3")
        wait_until(lambda: not {"n3", None} & {*n1.leaders().values(), *n2.leaders().values()}, "new leaders of both")
        for group in ("a", "b"):
            n1.propose({"op": "put", "key": "k", "value": 3}, group=group).result(10)
        sleep_well(n1, n2)  # Without n3, whose return wakes them.
        two.start("n3", core=core.name)
        with two.client("a") as client:
            wait_until(lambda: client.status()["nodes"][2]["applied"] == n1.status("a")["applied"], "n3 has caught up")
        sleep_well(n1, n2)


@pytest.mark.slow
def test_quiesced_groups_elect_again_after_a_leader_restart_over_a_real_server(two: TwoGroups, core: Any) -> None:
    with two_in_sight(two, core.name) as (n1, n2):
        terms = {group: n1.status(group)["term"] for group in ("a", "b")}
        two.kill("n3")
        two.start("n3", core=core.name)
        wait_until(lambda: all(n1.status(group)["term"] > terms[group] for group in terms), "both have elected anew")
        for group in ("a", "b"):
            n2.propose({"op": "put", "key": "k", "value": 4}, group=group).result(10)
        sleep_well(n1, n2)
