"""Tests for rollouts with a pending `migrate`: the new code executes no call or timer, yet the group keeps serving.

The `wallets` fixture runs `Euros` with a balance of 100 on three nodes, as a single instance or as keyed objects.
"""

import runpy
import traceback
from textwrap import indent

import pytest

import raftplug
from raftplug import Replicated, Settings, logged, replicated
from raftplug.base.protocol import SUPPORTED
from raftplug.errors import MachineFailed, OutcomeUnknown, QueryFailed, TransitionFailed, Unavailable
from raftplug.machine.adapters import driven
from raftplug.replica.agreement import early_save
from raftplug.replica.classes.trial import Trial
from raftplug.replica.leader.upgrades import Upgrades
from support.deployment import IDS, Deployment
from support.fleet import Fleet
from support.servers import inside


class Euros(Replicated):
    def __init__(self):
        self.balance = 0

    @replicated
    def deposit(self, euros):
        self.balance += euros

    @replicated
    def deposit_later(self, seconds, euros):
        logged.call_later(seconds, self.deposit, euros)

    def euros(self):
        return self.balance

    def has(self, euros):
        return self.euros() >= euros


class Cents(Euros):
    version = 2

    def migrate(self, old_version):
        if old_version == 1:
            self.balance *= 100

    @replicated
    def deposit(self, euros):
        self.balance += 100 * euros

    def euros(self):
        return self.balance / 100


class CentsWithTimer(Cents):
    @replicated
    def deposit(self, euros):
        if logged.version() >= 2:
            logged.call_later(900, self._remind)
        self.balance += 100 * euros

    def _remind(self):
        pass


class Declared(Cents):
    serves_versions = (1,)

    @replicated
    def deposit(self, euros):
        self.balance += euros * 100 ** (logged.version() - 1)


class Picky(Cents):
    """Its `migrate` needs a new attribute, the current time, and an even balance."""

    def __init__(self):
        super().__init__()
        self.earlier = []

    def migrate(self, old_version):
        self.earlier.append(self.balance)
        self.balance *= 100
        logged.call_later(1, self.deposit, 0)
        if logged.now().year < 2000 or self.balance % 200:
            raise ValueError("odd")


class Broken(Cents):
    def migrate(self, old_version):
        raise KeyError("typo")


class Mills(Cents):
    version = 3

    def migrate(self, old_version):
        self.balance *= 100 if old_version == 1 else 10

    @replicated
    def deposit(self, euros):
        self.balance += 1000 * euros

    def euros(self):
        return self.balance / 1000


def named(kind):
    return type("Wallet", (kind,), {"code_version": kind.__name__})


class Wallets(Deployment):
    is_keyed = False

    def deploy(self, kind, *ids):
        machine = (lambda: raftplug.keyed(named(kind))) if self.is_keyed else named(kind)
        for id in ids:
            self.restart(id, groups={"a": machine})

    def roll_out(self, kind, *ids):
        for id in ids:
            self.deploy(kind, id)
            self.until(lambda id=id: self.nodes[id].status("a")["ready"])

    def force(self, kind, *ids):
        """Roll out without regard to readiness."""
        for id in ids:
            self.deploy(kind, id)
            self.sleep(1)

    def request(self, call):
        return {"key": "alice", "call": call} if self.is_keyed else call

    def call(self, *call, timeout=10):
        return self.client().propose(self.request([*call]), timeout=timeout)

    def euros(self):
        (value,) = {each.read(self.request(["euros"])) for each in (self.client(), *self.nodes.values())}
        return value

    def version(self):
        return self.client().info()["machine_version"]


@pytest.fixture(params=["single", "keyed"])
def wallets(request, tmp_path):
    with Wallets(tmp_path, settings=Settings(migration_wait_ms=8_000)) as wallets:
        wallets.is_keyed = request.param == "keyed"
        wallets.deploy(Euros, *IDS)
        wallets.call("deposit", 100)
        wallets.sleep(1)
        yield wallets


@pytest.mark.slow_cases
@pytest.mark.parametrize("kind", [Cents, Mills, CentsWithTimer])
def test_no_call_or_timer_is_lost_or_miscomputed_during_a_rollout_with_a_migration(wallets, kind):
    wallets.roll_out(kind, "n1", "n2")
    wallets.call("deposit", 5)
    assert (wallets.euros(), wallets.version(), wallets.client().status()["leader"]) == (105, 1, "n3")
    wallets.call("deposit_later", 2, 7)
    calls = [wallets.nodes["n1"].propose(wallets.request(["deposit", 1]), timeout=10) for _ in range(20)]
    wallets.stop("n3")
    calls.append(wallets.nodes["n2"].propose(wallets.request(["deposit", 1]), timeout=10))
    wallets.sleep(3)
    assert not calls[-1].done()
    wallets.roll_out(kind, "n3")
    for call in calls:
        call.result(10)
    assert (wallets.euros(), wallets.version()) == (133, kind.version)


@pytest.mark.slow
def test_waiting_query_on_an_upgraded_node_is_answered_correctly_before_and_after_the_migration(wallets):
    wallets.roll_out(Cents, "n1", "n2")
    node = wallets.nodes["n1"]
    early, late, never = (
        node.wait_async(wallets.request({"raftplug.wait": [["has", euros], None]}), timeout=seconds)
        for euros, seconds in [(105, 30), (110, None), (999, 2)]
    )
    assert never.result(5) is False
    wallets.call("deposit", 5)
    assert early.result(1) is True
    wallets.stop("n3")
    wallets.sleep(5)
    wallets.roll_out(Cents, "n3")
    assert not late.done()
    wallets.call("deposit", 5)
    assert late.result(3) is True


@pytest.mark.slow
def test_migration_runs_after_migration_wait_ms_if_a_member_stays_down(wallets):
    wallets.roll_out(Cents, "n1", "n2")
    wallets.call("deposit", 5)
    wallets.stop("n3")
    wallets.sleep(5)
    assert "calls wait for n3 to run version 2" in str(wallets.client().status())
    wallets.call("deposit", 5)
    assert (wallets.euros(), wallets.version()) == (110, 2)
    wallets.deploy(Euros, "n3")
    wallets.sleep(3)
    wallets.call("deposit", 5)
    wallets.roll_out(Cents, "n3")
    assert wallets.euros() == 115


@pytest.mark.slow
def test_rollback_works_while_calls_wait_for_a_pending_migration(wallets):
    wallets.roll_out(Cents, "n1", "n2")
    wallets.stop("n3")
    wallets.sleep(3)
    for id in reversed(IDS):
        wallets.roll_out(Euros, id)
        wallets.call("deposit", 1)
        wallets.sleep(10)
    assert (wallets.euros(), wallets.version()) == (103, 1)


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "ids"), [(Euros, ["n2"]), (Cents, IDS)])
def test_after_a_failed_migration_calls_wait_for_a_rollback_or_for_corrected_code(wallets, kind, ids):
    wallets.force(Broken, *IDS)
    wallets.forget_clients()  # A call to a process that has since restarted would end in OutcomeUnknown.
    with pytest.raises(QueryFailed, match="UpgradePending"):
        wallets.euros()
    with pytest.raises(Unavailable, match="typo"):
        wallets.call("deposit", 1, timeout=3)
    status = wallets.client().status()
    assert status["obstacle"]["code"] == "migration_failed"
    assert "earlier code" in status["obstacle"]["remedy"]
    wallets.roll_out(kind, *ids)
    wallets.call("deposit", 5)
    assert (wallets.euros(), wallets.version()) == (105, kind.version)
    assert wallets.client().status()["obstacle"] is None


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "ids"), [(Euros, ["n2"]), (Cents, IDS)])
def test_proxy_read_waits_out_a_failed_migration_until_a_rollback_or_fix(wallets, kind, ids, monkeypatch):
    def read(timeout):
        if wallets.is_keyed:
            return raftplug.objects(named(Euros), wallets.client(), timeout=timeout)["alice"].euros()
        return raftplug.proxy(named(Euros), wallets.client(), timeout=timeout).euros()

    def deploy_during_the_wait(*args, **options):
        monkeypatch.setattr(raftplug.Client, "wait_async", wait_async)
        future = wait_async(*args, **options)
        wallets.roll_out(kind, *ids)
        return future

    wallets.force(Broken, *IDS)
    with pytest.raises(QueryFailed, match="roll one node back"):
        read(timeout=4)
    wait_async = raftplug.Client.wait_async
    monkeypatch.setattr(raftplug.Client, "wait_async", deploy_during_the_wait)
    assert read(timeout=40) == 100


@pytest.mark.slow
def test_outcome_unknown_error_mentions_the_failed_migration(wallets):
    wallets.force(Broken, "n1", "n2")
    wallets.call("deposit", 0)
    wallets.stop("n3")
    with pytest.raises(OutcomeUnknown, match=r"rollback.*typo"):
        wallets.call("deposit", 1, timeout=20)


@pytest.mark.slow
def test_status_reports_code_needed_not_migration_waiting_if_the_old_code_is_needed(wallets):
    wallets.roll_out(Cents, "n1", "n2")
    for _ in range(5):
        wallets.call("deposit", 1)
    wallets.kill("n3")
    wallets.sleep(20)
    status = wallets.client().status()
    assert status["obstacle"]["code"] == "code_needed"
    assert "migration_waiting" not in str(status)
    wallets.roll_out(Euros, "n3")
    assert wallets.euros() == 105


@pytest.mark.slow
def test_calls_and_timers_give_correct_results_if_the_last_node_is_upgraded_long_after_the_quorum(wallets):
    wallets.call("deposit_later", 2, 7)
    wallets.stop()
    wallets.deploy(Cents, "n1", "n2")
    call = wallets.nodes["n1"].propose(wallets.request(["deposit", 5]), timeout=20)
    wallets.sleep(6)
    wallets.deploy(Cents, "n3")
    call.result(10)
    assert wallets.euros() == 112


@pytest.mark.slow_cases
def test_call_left_unexecuted_by_a_crashed_old_leader_fails_with_upgrade_pending(core):
    fleet = Fleet(core, named(Euros))
    fleet.add(["deposit", 100])
    fleet.deploy(named(Cents), *fleet.followers)
    fleet.run(1_000)
    fleet.add(["deposit", 0], fleet.followers[0])
    fleet.run(500)
    fleet.driver(fleet.first).execution.freeze()
    call = fleet.propose(fleet.followers[0], ["deposit", 5], 20_000)
    fleet.run(50)
    fleet.start(named(Cents), fleet.first)
    with pytest.raises(TransitionFailed, match="UpgradePending"):
        fleet.result(call)
    fleet.run(1_000)
    assert [machine.balance for machine in fleet.machines.values()] == [10_000] * 3


class Prepared(Cents):
    @replicated
    def deposit(self, euros):
        self.balance += euros * self._factor()

    def euros(self):
        return self.balance / self._factor()

    def _factor(self):
        return 1 if logged.version() < 2 else 100


class HalfPrepared(Prepared):
    @replicated
    def withdraw(self, euros):
        self.balance -= 100 * euros


class PreparedBefore(Prepared):
    version = 3
    migrate = Mills.migrate


class PreparedAgain(PreparedBefore):
    def _factor(self):
        return 1000 if logged.version() > 2 else 100


class WithoutStep(Cents):
    version = 3


@pytest.mark.parametrize(
    ("kind", "version", "is_pending"),
    [
        (Cents, 1, True),
        (Cents, 2, False),
        (Prepared, 1, False),
        (HalfPrepared, 1, True),
        (PreparedBefore, 2, True),
        (PreparedAgain, 2, False),
        (WithoutStep, 2, False),
        (WithoutStep, 1, True),
    ],
)
def test_protocol_7_pauses_calls_unless_migrate_is_empty_or_methods_check_the_version(kind, version, is_pending):
    assert pauses(kind, version) == is_pending


@pytest.mark.parametrize(
    ("kind", "served", "version", "is_pending"),
    [
        (Prepared, (), 1, True),
        (Cents, (1,), 1, False),
        (Mills, (1,), 1, True),  # The declaration is left over from version 2.
        (Mills, (2,), 1, True),
        (Mills, (2,), 2, False),
        (WithoutStep, (), 2, False),
    ],
)
def test_calls_pause_for_a_migration_unless_serves_versions_covers_it(kind, served, version, is_pending):
    declared = type("Wallet", (kind,), {"serves_versions": served})
    assert pauses(declared, version, by_declaration=True) == is_pending
    assert pauses(declared, version) == pauses(kind, version)  # Release 0.8.0 ignores `serves_versions`.
    assert "serves_versions" not in vars(declared())


@pytest.mark.parametrize("served", [1, "1", (0,), (3,), (True,), None, [1]])
def test_invalid_serves_versions_logs_a_warning_and_calls_still_pause(served, caplog):
    assert pauses(type("Wallet", (Cents,), {"serves_versions": served}), 1, by_declaration=True)
    assert "write a tuple of earlier versions, such as (1,)" in caplog.text


@pytest.mark.parametrize("initial", [["v1"], ("v1",)])
def test_state_attribute_named_serves_versions_is_not_treated_as_a_declaration(initial, caplog):
    class Gateway(raftplug.Replicated):
        serves_versions = initial

        @raftplug.replicated
        def add(self, name):
            self.serves_versions += (name,)

    assert vars(Gateway()) == {"serves_versions": initial}
    assert not caplog.text


@pytest.mark.slow_cases
@pytest.mark.parametrize("kind", [Declared, Prepared])
def test_calls_wait_during_a_rollout_and_the_log_suggests_serves_versions_unless_declared(wallets, kind, caplog):
    wallets.roll_out(kind, "n1", "n2")
    wallets.stop("n3")
    call = wallets.nodes["n1"].propose(wallets.request(["deposit", 5]))
    wallets.sleep(3)
    assert call.done() == (kind is Declared)
    assert caplog.text.count("declare `serves_versions = (1,)`") == (0 if kind is Declared else 2)
    wallets.roll_out(kind, "n3")
    call.result()
    wallets.until(lambda: wallets.version() == 2)
    assert wallets.euros() == 105


@pytest.mark.slow_cases
@pytest.mark.parametrize("ending", ["stop", "kill"])
def test_failing_trial_migration_keeps_the_first_node_unready_until_migrate_succeeds(wallets, ending, caplog):
    wallets.call("deposit", 1)
    getattr(wallets, ending)("n1")
    wallets.deploy(Picky, "n1")
    for _ in range(50):
        wallets.call("deposit", 2)
        wallets.sleep(0.05)
        assert not wallets.nodes["n1"].status()["ready"]
    assert "migration_failed" in wallets.codes("n1")
    assert caplog.text.count("this node is not ready: in a trial") == 1
    wallets.call("deposit", 1)
    wallets.until(lambda: wallets.nodes["n1"].status()["ready"])
    assert "migration_failed" not in wallets.codes("n1")
    wallets.roll_out(Picky, "n2", "n3")
    wallets.sleep(3)
    assert wallets.euros() == 202  # No trial has left anything behind.
    assert not any(map(wallets.codes, IDS))


@pytest.mark.slow_cases
@pytest.mark.parametrize("is_keyed", [False, True])
def test_upgrade_from_0_7_0_keeps_a_group_serving_despite_its_failed_migration(tmp_path, is_keyed):
    class Harmless(Euros):
        version = 2
        migrate = Broken.migrate

    with Wallets(tmp_path, settings=Settings(strict_outcomes=0)) as wallets:  # That release's default.
        wallets.is_keyed = is_keyed
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(Upgrades, "is_missing", lambda _, version: version > 6)  # As if a member ran release 0.7.0.
            wallets.deploy(Euros, *IDS)
            wallets.call("deposit", 100)
            wallets.force(Harmless, *IDS)
        wallets.file["settings"] = Settings()
        for id in IDS:
            wallets.kill(id)
            wallets.roll_out(Harmless, id)
            wallets.call("deposit", 1)
        assert (wallets.euros(), wallets.version()) == (103, 1)
        wallets.roll_out(Cents, *IDS)
        wallets.sleep(1)
        assert (wallets.euros(), wallets.version()) == (103, 2)
        assert wallets.nodes["n1"]._runtime.loop.drivers["a"].sessions.protocol.version == SUPPORTED


def test_group_that_release_0_8_0_let_serve_without_migrating_keeps_serving_after_a_code_change(tmp_path):
    class Exempt(Euros):
        version = 2

        def migrate(self, old_version):
            self.balance = self.balance // 0

        @raftplug.replicated
        def deposit(self, euros):
            self.balance += euros * (1 if raftplug.logged.version() < 2 else 100)

        def euros(self):
            return self.balance / (1 if raftplug.logged.version() < 2 else 100)

    class Edited(Exempt):
        @raftplug.replicated
        def ping(self):
            return 1

    with Wallets(tmp_path, peers=["n1"]) as wallets:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(Upgrades, "is_missing", lambda _, version: version > 7)  # As if a member ran release 0.8.0.
            wallets.deploy(Euros, "n1")
            wallets.call("deposit", 100)
            wallets.force(Exempt, "n1")
            wallets.call("deposit", 1)
        wallets.force(Edited, "n1")
        wallets.sleep(2)
        wallets.call("deposit", 1)
        assert (wallets.euros(), wallets.version()) == (102, 1)


def test_trial_migration_does_not_run_in_the_middle_of_a_loop_iteration(wallets, monkeypatch):
    """A slow trial hands the loop to another thread, which would collect the group's write a second time."""
    callers, end = [], Trial._end
    monkeypatch.setattr(Trial, "_end", lambda *given: callers.extend(traceback.extract_stack()) or end(*given))
    wallets.roll_out(Cents, "n1")
    assert callers and "_try_migration" not in [each.name for each in callers]


def test_accept_changed_outcomes_does_not_run_new_methods_before_migrate(tmp_path):
    with Wallets(tmp_path, peers=["n1"], settings=Settings(accept_changed_outcomes=1)) as wallets:
        wallets.deploy(Euros, "n1")
        wallets.call("deposit", 50)
        wallets.sleep(1)
        wallets.kill("n1")
        wallets.deploy(Cents, "n1")
        failure = wallets.until(lambda: wallets.nodes["n1"].failure)
        assert isinstance(failure, MachineFailed)
        assert "works only with code of the state's version" in str(failure)
        wallets.force(Euros, "n1")
        wallets.force(Cents, "n1")
        assert wallets.euros() == 50


def test_accept_changed_outcomes_has_no_effect_while_a_migration_is_pending(tmp_path):
    with Wallets(tmp_path, settings=Settings(accept_changed_outcomes=1)) as wallets:
        wallets.deploy(Euros, *IDS)
        wallets.call("deposit", 50)
        wallets.sleep(1)
        wallets.call("deposit", 5)  # This call is in no snapshot.
        for id in IDS:
            wallets.kill(id)
        wallets.deploy(Cents, *IDS)
        wallets.sleep(20)
        assert "code_needed" in str(wallets.client().status())
        wallets.force(Euros, "n1")
        wallets.call("deposit", 1)
        assert wallets.euros() == 56


def test_last_voter_with_old_code_saves_its_state_promptly_before_each_answer(wallets):
    wallets.roll_out(Cents, "n1", "n2")
    wallets.call("deposit", 1)
    driver = inside(wallets.nodes["n3"]).loop.drivers["a"]
    snapshot_index = driver.raft.snapshot_index
    for _ in range(3):
        wallets.call("deposit", 1, timeout=0.05)  # Less than a heartbeat, so it has waited for no timer.
        assert driver.compaction.saved_index() >= driver.applier.changed
    assert (driver.raft.snapshot_index == snapshot_index) == wallets.is_keyed


@pytest.mark.parametrize("is_requested", [True, False])
def test_state_with_unconfirmed_results_is_saved_only_on_explicit_request_not_by_a_due_snapshot(
    wallets, monkeypatch, is_requested
):
    """Keyed objects get only a checkpoint.  If the seal is lost, a patch replaces that, but no snapshot."""

    def lose_the_seal(compaction, index, save=early_save.Compaction.save_unsealed):
        wallets.cut.add("n3")
        compaction.want(index)
        return is_requested and save(compaction, index)

    wallets.roll_out(Cents, "n1", "n2")
    wallets.call("deposit", 1)
    wallets.sleep(1)
    monkeypatch.setattr(early_save.Compaction, "save_unsealed", lose_the_seal)
    with pytest.raises(OutcomeUnknown):
        wallets.call("deposit", 1, timeout=0.4)
    driver = inside(wallets.nodes["n3"]).loop.drivers["a"]
    assert (driver.compaction.saved_index() >= driver.applier.changed) == is_requested
    assert (driver.raft.snapshot_index >= driver.applier.changed) == (is_requested and not wallets.is_keyed)


def test_last_voter_with_old_code_answers_without_saving_its_state_if_snapshots_are_off(tmp_path):
    with Wallets(tmp_path, settings=Settings(snapshot_entries=0)) as wallets:
        wallets.deploy(Euros, *IDS)
        wallets.call("deposit", 1)
        wallets.roll_out(Cents, "n1", "n2")
        wallets.sleep(1)
        wallets.call("deposit", 1, timeout=0.5)
        driver = inside(wallets.nodes["n3"]).loop.drivers["a"]
        assert driver.compaction.saved_index() < driver.applier.changed


def test_calls_stop_waiting_for_the_last_old_code_voter_to_save_its_state_after_one_timeout(
    wallets, monkeypatch, caplog
):
    monkeypatch.setattr(early_save.Compaction, "save_unsealed", lambda *_: True)
    wallets.roll_out(Cents, "n1", "n2")
    wallets.call("deposit", 1, timeout=5)
    wallets.call("deposit", 1, timeout=0.5)
    assert "stop it cleanly" in caplog.text


SOURCE = """
from raftplug import Replicated, logged, replicated
class Edited(Replicated):
    version = 2
    def __init__(self):
        self.a = self.b = 0
    def migrate(self, old_version):
        {step}
    @replicated
    def add(self, n):
{write}
    def get(self):
        return {read}
"""
SCALE = "self.a *= 100"
READ = "self.a / 100 if NEW else self.a"
RENAME = ("self.b = self.a", "self.get().append(n)", "self.b if NEW else self.a")
TIMER = (SCALE, "if NEW: logged.call_later(9, self.add, 0)\nself.a += 100 * n", READ)


def source_of(step, write, read):
    return SOURCE.format(step=step, write=indent(write, " " * 8), read=read).replace("NEW", "(logged.version() >= 2)")


def pauses(kind, version=1, by_declaration=False):
    machine = driven(kind())
    machine.guard_migrations()
    return machine._pending_steps.exist_for(version, by_declaration)


@pytest.mark.slow_cases
@pytest.mark.parametrize(
    ("step", "write", "read", "is_pending"),
    [
        (*TIMER, True),
        (SCALE, "self.a += 100 * n\nif not NEW: return\nself.a += 1", READ, True),
        (SCALE, "self.a += 100 * n - (5 if NEW else 0)", READ, True),
        (SCALE, "if NEW: n -= 5\nself.a += n", READ, True),
        (SCALE, "if NEW and n > 9: return\nself.a += n", READ, True),
        (SCALE, "if NEW: self.a += n; self.b = 1\nelse: self.a += n", READ, True),
        (SCALE, "self.a += n * (100 if NEW else 1)", "self.a", True),
        (SCALE, "self.a += n * (100 if NEW else 1)", "self.a, NEW", True),
        ("for row in self.a: row[0] *= 100", "self.a.append([n, 'x' if NEW else 'y'])", "0", True),
        ("vars(self)['a'] *= 100", TIMER[1], READ, True),
        (*RENAME, False),
        (SCALE, "if NEW: self.a += 100 * n\nelse: self.a += n", READ, False),
        (SCALE, "if NEW: self.a += 100 * n; return\nself.a += n", READ, False),
        (SCALE, "if NEW: n *= 100\nself.a = self.a + n", READ, False),
        (SCALE, "unit = 'c' if NEW else 'd'\nself.a += n if unit == 'd' else 100 * n", READ, False),
        ("self.b = sum(self.a)", "self.a.append(n)\nif NEW: self.b += n", "len(self.a)", False),
    ],
)
def test_calls_pause_for_a_migration_unless_a_version_check_guards_every_use_of_migrated_state(
    tmp_path, step, write, read, is_pending
):
    path = tmp_path / "edited.py"
    path.write_text(source_of(step, write, read))
    assert pauses(runpy.run_path(str(path))["Edited"]) == is_pending


@pytest.mark.parametrize(("parts", "is_pending"), [(TIMER, True), (RENAME, False)])
def test_without_source_code_only_an_attribute_rename_avoids_the_migration_pause(parts, is_pending):
    namespace = {"__name__": "edited"}
    exec(source_of(*parts), namespace)  # noqa: S102
    assert pauses(namespace["Edited"]) == is_pending


@pytest.mark.slow_cases
def test_node_becomes_ready_while_an_inherited_call_waits_for_the_migration(wallets):
    leader = wallets.client().status()["leader"]
    follower, absent = (id for id in IDS if id != leader)
    wallets.stop(absent)
    wallets.stop(follower)
    wallets.nodes[leader].propose(wallets.request(["deposit", 5]), timeout=0.1).exception(1)  # Only logged.
    wallets.deploy(Cents, leader)
    wallets.roll_out(Cents, follower)
    assert wallets.nodes[follower].status("a")["machine_version"] == 1
    wallets.roll_out(Cents, absent)
    assert (wallets.euros(), wallets.version()) == (100, 2)  # The new code refuses a call that precedes `migrate`.


@pytest.mark.parametrize(("served", "is_warned"), [((1, 2), True), (range(1, 3), True), ((2,), True), ((1,), False)])
def test_serves_versions_that_includes_the_current_version_logs_a_warning(served, is_warned, caplog):
    assert pauses(type("Wallet", (Cents,), {"serves_versions": served}), 1, by_declaration=True) == (1 not in served)
    assert ("remove 2 from Wallet.serves_versions" in caplog.text) == is_warned
