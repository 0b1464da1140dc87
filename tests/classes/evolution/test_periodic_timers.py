"""A code change starts a periodic `__init__` timer that is not running, and never a second copy of one that is."""

import sys
import types

import pytest

from raftplug.classes.evolution import stopped_timers
from raftplug.classes.tracking import current
from support.carts import Driven

SOURCE = """
from raftplug import Replicated, logged, replicated
from raftplug.logged import call_later as later

def again(method):
    logged.call_later(10, method)

class Shop(Replicated):
    def __init__(self):
        self.runs = self.calls = 0
        {init}
    @replicated
    def count(self):
        self.calls += 1  # A keyed object is stored only once it has changed.
        return self.runs
    def _next(self):
        self.runs += 1
        {next}
"""
SWEEP = """
    def _sweep(self, *names):
        self.runs += 1
        {}
"""
TIMER = "logged.call_later(10, self._sweep)"
WARNING = "the timer Shop._sweep of __init__ is not started again"


def edition(init="", sweep=None, next=""):
    """Return the source of a class.  `sweep` ends the method `_sweep`; with None, the class lacks that method."""
    return SOURCE.format(init=init, next=next) + ("" if sweep is None else SWEEP.format(sweep))


@pytest.fixture
def load(monkeypatch):
    def load(source):
        module = types.ModuleType("timed_shop")
        monkeypatch.setitem(sys.modules, module.__name__, module)
        exec(source, vars(module))  # noqa: S102
        return module.Shop

    return load


@pytest.fixture(params=["single", "keyed"])
def redeploy(request, tmp_path, load, caplog):
    """Deploy `new`, roll back for `seconds`, and deploy it again.  Return whether a timer runs and whether it warns."""
    current._warn_once.cache_clear()

    def redeploy(old, new, seconds=35, is_upgrade=False, only_keys=False):
        shop = Driven(load(old), tmp_path / "objects" if request.param == "keyed" else None)
        shop.call("a", "count")
        last = f"{new}\n    version = 2\n    def migrate(self, from_version): ..." if is_upgrade else new
        for source, duration in [(new, 35), (old, seconds), (last, 35)]:
            assert WARNING not in caplog.text
            if only_keys:  # As in a state from before timers were recorded with their arguments.
                shop.machine.state.interface.pop("calls", None)
            shop.restart(load(source))
            if source is not new and source is last:
                shop.upgrade()
            before = shop.call("a", "count")
            shop.sleep(duration)
        runs = shop.call("a", "count") > before
        shop.machine.store.close()
        return runs, WARNING in caplog.text

    return redeploy


@pytest.mark.slow_cases
@pytest.mark.parametrize(
    ("old", "new"),
    [
        (edition(sweep=""), edition(TIMER, TIMER)),
        (edition(), edition(f"{TIMER}; {TIMER}", TIMER)),
        (edition(sweep=""), edition(TIMER, "again(self._sweep)")),
        (edition(sweep=""), edition(TIMER, "later(10, self._sweep)")),
    ],
    ids=["old method", "two timers", "helper", "alias"],
)
def test_redeployment_starts_a_periodic_timer_that_a_rollback_stopped(old, new, redeploy):
    assert redeploy(old, new) == (True, False)


@pytest.mark.slow_cases
@pytest.mark.parametrize(
    "new",
    [
        edition(TIMER, "self._next()", next="later(10, self._next)"),
        edition(TIMER, "again(getattr(self, '_swe' + str('ep')))"),
    ],
    ids=["another method", "computed name"],
)
def test_redeployment_warns_about_a_stopped_timer_that_may_be_meant_to_run_once(new, redeploy):
    old = edition(sweep="")
    assert redeploy(old, new) == (False, True)


@pytest.mark.slow_cases
def test_upgrade_starts_a_periodic_timer_that_a_rollback_stopped(redeploy):
    assert redeploy(edition(sweep=""), edition(TIMER, TIMER), is_upgrade=True) == (True, False)


@pytest.mark.parametrize("redeploy", ["single"], indirect=True)
def test_stopped_timer_also_starts_in_a_state_without_recorded_timer_arguments(redeploy):
    assert redeploy(edition(sweep=""), edition(TIMER, TIMER), only_keys=True) == (True, False)


@pytest.mark.slow_cases
def test_a_stopped_timer_starts_while_another_timer_of_its_method_runs(redeploy):
    first, second = (f"logged.call_later(10, self._sweep, {name!r})" for name in "ab")
    repeat = "logged.call_later(10, self._sweep, *names)"
    old, new = edition(first, f"'a' in names and {repeat}"), edition(f"{first}; {second}", repeat)
    assert redeploy(old, new) == (True, False)


@pytest.mark.slow_cases
@pytest.mark.parametrize(
    ("old", "new", "seconds", "runs"),
    [
        (edition(sweep=""), edition(TIMER, "self._next()"), 35, False),
        (edition(), edition(TIMER, TIMER), 35, True),
        (edition(sweep=""), edition(TIMER, TIMER), 1, True),
        (edition(sweep=TIMER), edition(TIMER, TIMER), 35, True),
        (edition(TIMER, ""), edition(TIMER, f"self.runs < 0 and {TIMER}"), 35, False),
    ],
    ids=["runs once", "is started again", "is still pending", "old code repeats it", "never left __init__"],
)
def test_redeployment_does_not_warn_about_one_shot_or_still_running_timers(old, new, seconds, runs, redeploy):
    assert redeploy(old, new, seconds) == (runs, False)


@pytest.mark.parametrize("only_keys", [False, True])
@pytest.mark.parametrize("redeploy", ["single"], indirect=True)
def test_schema_change_does_not_warn_about_a_finished_timer_that_never_left_init(redeploy, only_keys):
    # The new attribute changes the schema.  Without such a change, a deployment does not check the timers.
    old, new = edition(TIMER, ""), edition(f"self.added = 0; {TIMER}", f"self.runs < 0 and {TIMER}")
    assert redeploy(old, new, only_keys=only_keys) == (False, False)


@pytest.mark.slow_cases
def test_exception_in_the_stopped_timer_check_does_not_fail_the_deployment(redeploy, monkeypatch):
    monkeypatch.setattr(stopped_timers, "_may_repeat", lambda *_: 1 / 0)
    assert redeploy(edition(sweep=""), edition(TIMER, "self._next()", next="later(10, self._next)")) == (False, False)


@pytest.mark.parametrize("is_keyed", [False, True])
@pytest.mark.parametrize(
    ("old_next", "new_next", "new_sweep", "runs"),
    [
        ("", "", TIMER, 10),
        ("later(10, self._next)", "later(10, self._next)", TIMER, 20),
        ("later(10, self._next)", "self.runs -= 1; self._sweep()", TIMER, 10),
        ("", "", "", 0),
    ],
    ids=["old timer is done", "old timer continues", "periodic timer is renamed", "single timer is renamed"],
)
def test_timer_that_replaces_another_in_init_runs_once_per_period(
    old_next, new_next, new_sweep, runs, is_keyed, load, tmp_path
):
    shop = Driven(load(edition("later(10, self._next)", next=old_next)), tmp_path if is_keyed else None)
    shop.call("a", "count")
    shop.sleep(35)
    shop.restart(load(edition(TIMER, new_sweep, next=new_next)))
    before = shop.call("a", "count")
    shop.sleep(101)
    assert shop.call("a", "count") - before == runs


def test_schema_from_before_protocol_9_starts_no_timer_that_may_be_a_renamed_one(load):
    shop = Driven(load(edition("later(10, self._next)")))
    shop.sleep(35)
    shop.logs_schemas = False
    shop.restart(load(edition(TIMER, TIMER)))
    shop.machine.effects_for(True, 8)
    schema = shop.machine.own_schema()
    shop.machine.effects_for(True, 9)  # A keyed object may get a schema long after it was logged.
    shop.apply_schema(schema)
    shop.sleep(100)
    assert shop.call("", "count") == 1
