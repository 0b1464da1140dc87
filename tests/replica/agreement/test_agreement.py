"""Tests that acknowledged results stay valid across code changes, and that a diverged replica resynchronizes.

A *seal* is a log entry with the leader's outcome checksums.  A *grant* lets the named code respond before the seal.
`Fleet` runs three nodes in virtual time, and restarts them with different code.
"""

import contextlib
import itertools
import random
from dataclasses import dataclass, make_dataclass

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftplug import Replicated, Types, Wait, codec, replicated
from raftplug.base.constants import SEAL, STALE, TRANSITION
from raftplug.base.operations import Administer
from raftplug.base.settings import Settings
from raftplug.base.statuses import FIRST_STATUSES, PERMISSIONS, May, Status, permissions_of, statuses_after
from raftplug.classes.calls import CALL
from raftplug.core import Future
from raftplug.errors import Diverged, MachineFailed, MalformedMessage, OutcomeUnknown, TransitionFailed, Unavailable
from raftplug.machine.fingerprint import Code
from raftplug.replica.agreement.entries import Act, Seal, Sums, seals_in
from raftplug.replica.agreement.reports import Report
from support.fleet import Bank, Digested, Fleet, Plain, doubling
from support.world import IDS, World


def test_adding_a_second_replica_status_permits_nothing_that_it_forbids_except_a_final_snapshot():
    assert set(PERMISSIONS) == set(Status)
    for one, other in itertools.permutations(Status, 2):
        statuses = statuses_after(statuses_after(FIRST_STATUSES[-1:], one, True), other, True)
        extra = permissions_of(statuses) & ~PERMISSIONS[other]
        is_last_snapshot = one is Status.STOPPING and other in (Status.UNSEALED, Status.VERIFYING)
        assert extra == (May.SAVE if is_last_snapshot else May(0))
    assert statuses_after((Status.FAILED, Status.SERVING), Status.FAILED, False)[0] is Status.FAILED


def test_writes_are_answered_before_outcome_checksums_are_logged_if_all_members_run_the_same_code(core):
    fleet = Fleet(core)
    del fleet.nodes[fleet.first]
    assert [fleet.add(1) for _ in range(3)] == [1, 2, 3]
    assert fleet.acts() == [Act.GRANT]
    fleet.run(3_000)
    assert fleet.acts() == [Act.GRANT, Act.SEAL]


def test_diverged_replica_fails_its_waiting_queries(core):
    class Watched(Plain):  # Without snapshots, the replica cannot resynchronize.
        def query(self, request):
            return Wait("a topic that nothing touches")

    fleet, waiting = Fleet(core, Watched), Future()
    id = fleet.followers[0]
    fleet.deploy(lambda: Watched("new", 2), id)
    driver = fleet.driver(id)
    fleet.nodes[id].call(driver, driver.wait, codec.encode(None), waiting, fleet.now + 60_000_000)
    fleet.until(driver.waits.parked)
    fleet.add(1)
    fleet.until(waiting.done, 1_000)
    assert isinstance(waiting.exception(0), Diverged)


def test_new_strict_outcomes_group_logs_checksums_for_its_first_write_even_if_a_member_is_silent(core):
    world = World(core, machine=Bank, is_strict=True)
    world.cut.add("n3")
    assert world.result(world.propose("n1", 1)) == 1
    log = world.raft("n1").log
    assert [seal.act for _, seal in seals_in(log, 0, log.last_index)] == [Act.REVOKE, Act.SEAL]


@pytest.mark.slow
def test_member_that_cannot_load_a_newer_state_still_votes_and_reports_code_needed(core):
    class Picky(Bank):
        def set_snapshot(self, snapshot):
            self.value = range(10)[snapshot.data]

    fleet = Fleet(core, Picky)
    fleet.deploy(doubling, *fleet.followers)
    assert fleet.add(10) == 20
    fleet.until(lambda: fleet.has(Status.UNLOADED, fleet.first))
    fleet.stop(back := fleet.elect())
    fleet.start(Picky, back)
    fleet.run(10_000)
    assert fleet.add(1) == 22
    for id in (fleet.first, back):
        assert "cannot load" in fleet.problems(id)["code_needed"] and not fleet.driver(id).agreement.is_ready()
    fleet.deploy(doubling, back)
    assert fleet.add(-10) == 2
    fleet.run(30_000)
    assert fleet.values() == [2, 2, 2]


def test_status_advises_running_code_that_can_load_a_copied_snapshot_that_failed_to_load(core, caplog):
    class Picky(Bank):
        def set_snapshot(self, snapshot):
            raise ValueError("no such state")

    caplog.set_level("INFO", "raftplug")
    fleet = Fleet(core)
    fleet.deploy(doubling, *fleet.followers)
    fleet.machines[fleet.first].__class__ = Picky
    caplog.clear()
    fleet.add(10)
    fleet.until(lambda: "code_needed" in fleet.problems(fleet.first))
    details = fleet.driver(fleet.first).status()["problem_details"]
    (remedy,) = (each["remedy"] for each in details if each["code"] == "code_needed")
    assert "can load" in remedy and "accept_changed_outcomes" not in remedy
    assert "has copied" not in caplog.text
    assert "installed" not in [each["kind"] for name, each in fleet.events if name == "raftplug_snapshot"]


@pytest.mark.slow_cases
@pytest.mark.parametrize("is_field", [False, True])
def test_rollout_that_adds_a_counter_never_returns_the_same_counter_value_twice(core, is_field):
    before, after = make_dataclass("Account", []), make_dataclass("Account", [("seq", int, 0)] * is_field)

    class Ids(Replicated):
        code_version, types = "old", Types(before)

        def __init__(self):
            self.account = before()

        @replicated
        def take(self):
            return 0

    old = Ids

    class Ids(Replicated):
        version, types = 2, Types(after)

        def __init__(self):
            self.account = after()
            if not is_field:
                self.seq = 0

        @replicated
        def take(self):
            holder = self.account if is_field else self
            holder.seq += 1
            return holder.seq

        def migrate(self, old_version):
            pass

    fleet, taken = Fleet(core, old), []
    for ids in ([], fleet.followers, [fleet.first]):
        fleet.deploy(Ids, *ids)
        fleet.run(3_000)
        taken += [fleet.add({CALL: ["take", [], {}]}) for _ in range(2)]
    assert taken == [0, 0, 1, 2, 3, 4]


@pytest.mark.slow_cases
def test_strict_outcomes_answers_a_write_only_after_its_outcome_checksum_is_committed(core):
    fleet = Fleet(core, is_strict=True)
    assert fleet.add(1) == 1
    raft = fleet.raft(fleet.first)
    assert raft.log.kind_at(raft.commit) == SEAL and fleet.acts() == [Act.REVOKE, Act.SEAL]


@pytest.mark.slow
def test_stale_reads_on_a_follower_with_edited_code_never_return_its_own_differing_results(core):
    fleet = Fleet(core)
    del fleet.nodes[edited := fleet.followers[0]]  # A graceful shutdown would revoke the grant.
    assert fleet.add(10) == 10
    fleet.start(doubling, edited)
    reads = []
    for _ in range(1_000):
        reads.append(fleet.read(edited, consistency=STALE))
        fleet.run(1)
    shown = {read.result(0) for read in reads if read.done() and not read.exception(0)}
    assert shown - {0} == {10}


@pytest.mark.slow
def test_rolling_code_change_and_rollback_preserve_every_acknowledged_result(core):
    fleet, told = Fleet(core), []
    for machine in (doubling, Bank):
        for id in (*fleet.followers, fleet.first):
            fleet.deploy(machine, id)
            told.append(fleet.add(10, id))
            assert fleet.values() == told[-1:] * 3
    assert told == [10, 30, 50, 70, 80, 90]  # The majority's code decides.
    assert not any(map(fleet.problems, IDS)) and all("[old]" in fleet.driver(id).status()["code"] for id in IDS)


@pytest.mark.slow
@pytest.mark.parametrize("pause_ms", [0, 500])
@pytest.mark.parametrize(
    ("old", "new"),
    [
        (Bank, doubling),
        (lambda: Bank(shows=lambda value: [1, 2]), lambda: Bank("new", shows=lambda value: [2, 1])),
        (lambda: Digested(shows=lambda value: None), lambda: Digested("new", 2, lambda value: None)),
    ],
    ids=["result", "order", "digest"],
)
def test_diverged_group_reports_code_needed_and_recovers_once_one_node_runs_that_code(core, old, new, pause_ms):
    fleet = Fleet(core, old)
    fleet.add(5)
    fleet.run(pause_ms)
    fleet.start(new, *IDS)
    fleet.until(lambda: fleet.has(Status.DIVERGED, *IDS))
    assert "[old]" in fleet.problems("n1")["code_needed"].partition(":")[0]
    with pytest.raises(Diverged, match="needs the code"):
        fleet.result(fleet.read("n1", consistency=STALE))
    fleet.start(old, "n2")
    fleet.until(lambda: not any(fleet.driver(id).diverged for id in IDS))
    assert fleet.values() == [5, 5, 5]


@pytest.mark.slow
def test_status_reports_code_needed_as_soon_as_all_members_have_diverged(core):
    fleet = Fleet(core, Bank)
    fleet.add(5)
    fleet.run(1_000)
    fleet.start(doubling, *IDS)
    fleet.until(lambda: fleet.leader() and len(fleet.driver(fleet.leader()).divergences.known) == len(IDS))
    assert not any(fleet.has(Status.DIVERGED, id) for id in IDS), "they still search for a state to copy"
    assert fleet.driver(fleet.leader()).status()["obstacle"]["code"] == "code_needed"
    fleet.start(Bank, "n2")
    fleet.until(lambda: not any(fleet.driver(id).diverged for id in IDS))
    assert fleet.driver(fleet.elect()).status()["obstacle"] is None


def test_leader_shutdown_saves_its_state_even_if_its_outcome_checksums_are_not_yet_committed(core):
    fleet = Fleet(core, is_strict=True)
    fleet.propose(fleet.first, 5)
    fleet.until(lambda: fleet.has(Status.UNSEALED, fleet.first))
    fleet.cut.add(fleet.first)
    for id in fleet.followers:
        del fleet.nodes[id]
    fleet.stop(fleet.first)
    fleet.cut.clear()
    fleet.start(doubling, fleet.first, fleet.followers[0])
    assert fleet.values() == [5, 5]


@pytest.mark.slow
def test_old_code_redeployed_to_fix_a_divergence_saves_its_state_before_a_later_entry_crashes_it(core):
    def poisoned(value):
        if value > 10:
            raise MemoryError
        return value

    fleet = Fleet(core, lambda: Bank(shows=poisoned))
    old = fleet.machine
    fleet.add(5)
    with pytest.raises(MemoryError):
        fleet.add(100)
    fleet.start(doubling, *IDS)
    fleet.until(lambda: fleet.has(Status.DIVERGED, *IDS))
    fleet.start(old, *IDS)
    with pytest.raises(MemoryError):
        fleet.run(5_000)
    fleet.start(doubling, *IDS)
    assert fleet.values() == [205] * 3


@pytest.mark.slow
@pytest.mark.parametrize("restarts", [False, True])
def test_last_leader_with_old_code_yields_to_the_majority_even_if_a_member_is_down(core, restarts):
    fleet = Fleet(core)
    last, (present, away) = fleet.first, fleet.followers
    fleet.deploy(doubling, away, present)
    fleet.cut.add(away)
    if restarts:  # Then only the other member knows which code the absent member runs.
        fleet.start(Bank, last)
    fleet.run(3_000)
    if fleet.elect() != last:
        fleet.nodes[present].call(fleet.driver(present), fleet.raft(present).transfer, last)
        fleet.until(lambda: fleet.leader() == last)
    told = fleet.add(10, last)
    fleet.start(doubling, last)
    fleet.cut.clear()
    assert fleet.values() == [told] * 3 == [20] * 3


@pytest.mark.slow_cases
def test_leader_whose_code_is_in_the_minority_leaves_pending_entries_to_the_majoritys_code(core):
    fleet = Fleet(core)
    edited = fleet.followers[0]
    fleet.deploy(doubling, edited)
    fleet.run(3_000)
    fleet.nodes[fleet.first].call(fleet.driver(fleet.first), fleet.raft(fleet.first).transfer, edited)
    fleet.until(lambda: fleet.leader() == edited)
    fleet.raft(edited).propose(TRANSITION, codec.encode(10))  # As if the earlier leader had left it.
    assert fleet.add(0, edited) == 10


@pytest.mark.slow
def test_writes_continue_with_two_live_members_on_different_code_after_the_third_ran_both(core):
    fleet = Fleet(core)
    present, away = fleet.followers
    fleet.deploy(doubling, away, present)
    assert fleet.add(10) == 20
    fleet.deploy(Bank, away)
    fleet.stop(away)
    fleet.run(3_000)
    assert [fleet.add(1), fleet.add(1)] == [21, 22]


def test_strict_outcomes_covers_a_backlog_of_500_writes_with_at_most_five_checksum_entries(core):
    fleet = Fleet(core, is_strict=True, settings=Settings(max_append_bytes=200))
    futures = [fleet.propose(fleet.first, 1) for _ in range(500)]
    assert [*map(fleet.result, futures)] == [*range(1, 501)]
    assert fleet.acts().count(Act.SEAL) <= 5


@pytest.mark.slow
def test_client_error_says_code_is_needed_if_no_member_can_load_its_snapshot(core):
    class Unable(Bank):
        def set_snapshot(self, snapshot):
            raise KeyError("value")

    fleet = Fleet(core)
    fleet.add(5)
    fleet.run(3_000)
    for id in IDS:
        fleet.stop(id)
    fleet.start(lambda: Unable("new"), *IDS)
    fleet.run(5_000)
    with pytest.raises(Unavailable, match="needs the code"):
        fleet.result(fleet.ask(fleet.client(), 1))


@pytest.mark.slow
def test_client_error_says_code_is_needed_if_all_members_have_diverged(core):
    fleet = Fleet(core)
    fleet.add(5)
    fleet.start(doubling, *IDS)
    fleet.until(lambda: fleet.has(Status.DIVERGED, *IDS))
    with pytest.raises(Unavailable, match="needs the code"):
        fleet.result(fleet.ask(fleet.client(), 1))
    assert "code_needed" in [each["code"] for each in fleet.driver(fleet.leader()).status()["problem_details"]]


@pytest.mark.slow
@pytest.mark.parametrize("kind", [Bank, Plain])
@pytest.mark.parametrize("loses_power", [False, True])
def test_accept_changed_outcomes_takes_effect_once_and_is_not_needed_after_the_next_restart(core, kind, loses_power):
    fleet = Fleet(core, kind)
    fleet.add(5)
    if loses_power:
        fleet.lose_power()
    fleet.start(lambda: kind("new", 2), *IDS, settings=Settings(accept_changed_outcomes=1, strict_outcomes=0))
    fleet.until(lambda: fleet.leader() and Act.GRANT in fleet.acts()[1:])
    fleet.start(fleet.machine, *IDS)
    assert fleet.values() == [10, 10, 10] and fleet.acts().count(Act.WAIVE) == 1


def test_accept_changed_outcomes_has_no_effect_while_a_member_has_the_agreed_state(core):
    fleet = Fleet(core)
    fleet.add(5)
    fleet.stop(fleet.first)
    fleet.start(doubling, *IDS, settings=Settings(accept_changed_outcomes=1))
    assert fleet.values() == [5, 5, 5]


@pytest.mark.slow
def test_harmless_code_change_on_all_nodes_needs_the_old_code_only_after_a_power_loss(core):
    fleet = Fleet(core, Digested)
    fleet.add(5)
    fleet.start(lambda: Digested("new"), *IDS)
    assert fleet.values() == [5, 5, 5] and Act.RELEASE in fleet.acts()
    fleet.run(500)
    fleet.add(1)
    fleet.lose_power()
    fleet.start(Digested, *IDS)
    fleet.until(lambda: fleet.leader() and fleet.has(Status.BLOCKED, fleet.leader()))
    assert "[new]" in fleet.problems(fleet.leader())["code_needed"]


def test_machine_with_stable_transitions_never_needs_its_earlier_code(core):
    class Stable(Digested):
        stable_transitions = True

    class Edited(Digested):
        stable_transitions = True

        def apply_transition(self, amount):
            return super().apply_transition(int(amount))

    Edited.__name__ = Edited.__qualname__ = "Stable"
    fleet = Fleet(core, lambda: Stable(""))
    fleet.add(5)
    fleet.lose_power()
    fleet.start(lambda: Edited(""), *IDS)
    assert fleet.values() == [5, 5, 5]
    fleet.run(1_000)
    assert fleet.acts() == [Act.GRANT]


def test_leader_that_cannot_write_its_outcome_file_answers_only_after_logging_outcome_checksums(core):
    def fail(*_):
        raise OSError("broken")

    fleet = Fleet(core)
    file = fleet.rows[fleet.first].outcome_file
    file.append = file.overwrite = file.replace = fail
    assert fleet.add(5) == 5
    assert fleet.acts() == [Act.GRANT, Act.REVOKE, Act.SEAL]


@pytest.mark.slow
def test_results_with_random_list_order_do_not_cause_divergence_after_a_code_change(core):
    chance = random.Random(1)
    fleet = Fleet(core, lambda: Plain(shows=lambda value: chance.sample(range(20), 20)))
    fleet.add(5)
    fleet.run(1_000)
    fleet.start(lambda: Plain("new", shows=lambda value: chance.sample(range(20), 20)), *IDS)
    assert fleet.values() == [5, 5, 5]


def test_nondeterministic_results_with_identical_code_only_add_a_status_note(core):
    numbers = itertools.count()
    fleet = Fleet(core, lambda: Plain(shows=lambda value: next(numbers)))
    fleet.add(5)
    fleet.run(500)
    assert "not deterministic" in fleet.driver(fleet.followers[0]).status()["notes"][0]
    del fleet.nodes[fleet.first]
    assert fleet.values() == [5, 5]


def test_changed_outcomes_stop_the_first_upgraded_node_if_the_machine_has_no_snapshots(core):
    fleet = Fleet(core, Plain)
    fleet.add(5)
    fleet.run(500)
    fleet.start(lambda: Plain("new", 2), fleet.followers[0])
    with pytest.raises(MachineFailed, match="needs the code"):
        fleet.run(1_000)


@pytest.mark.slow_cases
def test_follower_that_diverged_despite_identical_code_still_answers_reads_with_the_agreed_values(core):
    fleet = Fleet(core, Digested)
    wrong = fleet.followers[0]
    fleet.machines[wrong].rate = 2
    fleet.add(1)
    fleet.until(lambda: fleet.driver(wrong).diverged)
    for value in (2, 3, 4):
        assert fleet.add(1) == fleet.result(fleet.read(wrong)) == value


@pytest.mark.slow_cases
@pytest.mark.parametrize("on_disk", [False, True])
def test_replica_stays_diverged_after_restarting_from_its_saved_wrong_state(core, on_disk):
    class Stored(Digested):
        index = 0

        def applied_index(self):
            return self.index

        def set_applied_index(self, index):
            self.index = index

    fleet = Fleet(core, Stored if on_disk else Digested, settings=Settings(snapshot_entries=1))
    wrong = fleet.followers[0]
    machine = fleet.machines[wrong]
    machine.rate = 2
    fleet.add(1)
    fleet.until(lambda: fleet.driver(wrong).diverged)
    fleet.cut.add(wrong)
    fleet.start((lambda: machine) if on_disk else Digested, wrong)
    with pytest.raises(Diverged):
        fleet.result(fleet.read(wrong, consistency=STALE))
    fleet.cut.clear()
    fleet.until(lambda: not fleet.driver(wrong).diverged)
    assert fleet.values() == [1, 1, 1]


@pytest.mark.slow_cases
def test_removing_the_last_member_with_the_agreed_state_is_refused(core):
    fleet = Fleet(core, Plain)
    fleet.deploy(lambda: Plain("new", 2), fleet.followers[0])
    fleet.cut.add(fleet.followers[1])
    fleet.add(1)
    fleet.start(fleet.machine, fleet.followers[1])
    fleet.cut.clear()
    fleet.until(lambda: len(fleet.driver(fleet.first).divergences.known) == 2)
    driver, future = fleet.driver(fleet.first), Future()
    request = Administer("remove", [fleet.first], driver.raft.configuration_index)
    fleet.nodes[fleet.first].call(driver, driver.requester.ask, request, future, fleet.now + 1_000_000)
    with pytest.raises(Unavailable, match="no remaining member has the right state"):
        fleet.result(future)


def account(**members):
    class Account(Replicated):
        value = 0

        @replicated
        def add(self, amount):
            self.value += amount
            return self.value

    return type(Account)("Account", (Account,), members)


@pytest.mark.slow
def test_a_failed_migration_can_be_rolled_back_after_a_crash_and_corrected(core):
    def broken(self, old_version):
        self.value = -1
        raise KeyError("typo")

    def migrate(self, old_version):
        self.value *= 100

    fleet = Fleet(core, account())
    fleet.add(["add", 1])
    fleet.deploy(account(version=2, migrate=broken), *IDS[:2], until=lambda agreement: agreement.failed_trial())
    fleet.deploy(account(version=2, migrate=broken), IDS[2])
    fleet.until(lambda: fleet.driver(fleet.elect()).applier.ticks.failed_migration)
    assert "typo" in fleet.problems(fleet.leader())["migration_failed"]
    with pytest.raises(Unavailable, match="typo"):
        fleet.add(["add", 1])
    fleet.start(account(), *IDS)
    assert fleet.add(["add", 1]) == 2
    fleet.deploy(account(version=2, migrate=migrate), *IDS)
    fleet.run(1_500)
    assert fleet.add(["add", 1]) == 201 and not any(map(fleet.problems, IDS))


@pytest.mark.slow
@pytest.mark.parametrize("frozen", [False, True])
def test_writes_that_store_a_new_class_are_refused_until_every_member_can_load_it(core, frozen):
    @dataclass(frozen=frozen)
    class Note:
        amount: int

    def add(self, amount):
        self.value = [Note(amount)]

    fleet, newer = Fleet(core, account()), account(version=2, add=replicated(add), types=Types(Note))
    fleet.deploy(newer, *fleet.followers)
    with pytest.raises(TransitionFailed, match="UpgradePending"):
        fleet.add(["add", 1])
    fleet.run(500)
    assert [each.value for each in fleet.machines.values()] == [0, 0, 0]
    fleet.deploy(newer, fleet.first)
    fleet.run(1_500)
    fleet.add(["add", 1])
    assert fleet.machines[fleet.leader()].value == [Note(1)]


NUMBERS = st.integers(-1, 2**63 - 1)
CODES = st.builds(Code, st.binary(min_size=8, max_size=8), st.text(), st.none(), st.none(), st.none())


@pytest.mark.slow
@given(st.builds(Seal, st.sampled_from(Act), CODES, st.builds(Sums, *[NUMBERS] * 4), st.booleans()))
def test_seal_survives_an_encode_decode_round_trip(seal):
    assert Seal.decode(seal.encode()) == seal


@given(st.integers(0, len(Report._fields) - 1), st.none() | NUMBERS | st.binary() | st.lists(NUMBERS), st.binary())
def test_corrupted_report_or_seal_decodes_to_valid_fields_or_raises_malformed_message(place, value, data):
    fields = [1, 0, b"", False, False, False, 0, False, True, False, [], 0, 0, [], 0, 0, [], [], "", 0, [], 0]
    fields += [False] * 3
    kind, fields[place] = type(fields[place]), value
    with contextlib.suppress(MalformedMessage):
        assert type(Report.decode(codec.encode(fields))[place]) is kind
    with contextlib.suppress(MalformedMessage):
        assert Seal.decode(data).act == data[0]


@pytest.mark.slow
def test_write_ends_as_outcome_unknown_if_the_leaders_state_is_replaced_before_its_result_is_agreed(core):
    fleet = Fleet(core, is_strict=True, settings=Settings(snapshot_entries=5, keep_entries=0))
    assert fleet.add(1) == 1
    held = fleet.propose(fleet.first, 10, 60_000)
    apply = fleet.machines[fleet.first].shows

    def cut_off(value):  # The entry is committed and executed, but its seal reaches no follower.
        fleet.cut.add(fleet.first)
        return apply(value)

    fleet.machines[fleet.first].shows = cut_off
    fleet.until(lambda: fleet.first in fleet.cut)
    fleet.machines[fleet.first].shows = apply
    for id in fleet.followers:
        fleet.machines[id].rate = 2
    fleet.until(lambda: any(fleet.raft(id).leader == id for id in fleet.followers))
    successor = fleet.raft(fleet.followers[0]).leader
    assert [fleet.add(0, successor) for _ in range(20)] == [21] * 20
    fleet.run(1_000)
    assert not held.done()
    fleet.cut.clear()
    fleet.until(lambda: fleet.machines[fleet.first].value == 21)
    fleet.run(1_000)
    assert isinstance(held.exception(0), OutcomeUnknown)
    assert fleet.values() == [21] * 3
    assert not fleet.problems(fleet.first)
