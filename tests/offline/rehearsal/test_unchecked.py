"""Tests that `raftplug rehearse` reports timers and dict fields, and lists the values that it could not check."""

import itertools
import json
import random
from datetime import UTC, datetime
from decimal import Decimal

import pydantic
import pytest
from click.testing import CliRunner

import raftplug
from raftplug import logged
from raftplug.classes.stored.values import Instance, Pairs, Secret
from raftplug.cli import main
from raftplug.offline.rehearsal.fields import MOST_KEYS
from raftplug.offline.rehearsal.plan import Plan
from raftplug.testing import VirtualCluster


class Invoice:
    vat: int = 19

    def __init__(self, net: int):
        self.net = net
        self.note = ""
        self.version: int = 0
        if not net:
            self.vat = 0


class Card(raftplug.Replicated):
    def expire(self, days: int, *reasons: str, by=None):
        pass


class Shop(raftplug.Replicated):
    types = raftplug.Types(Invoice, Card)

    def __init__(self):
        self.status = "active"
        self.history: list[dict] = []
        self.invoices: list[Invoice] = []
        self.cards: list[Card] = []
        self.timer: int = 0

    @raftplug.replicated
    def hold(self):
        self.history.append({"at": 1, "amount": 30})
        self.invoices.append(Invoice(30))
        self.invoices[0].version += 1
        self.cards.append(Card())
        self.timer = logged.call_later(900, self.release, Decimal(30))
        logged.call_at(datetime(2999, 1, 1, tzinfo=UTC), self.cards[0].expire, 3, "old", by="me")
        logged.call_later(900, self._log_in, pydantic.SecretStr("hunter2"), "me:hunter2@host", pin="sesame")
        logged.call_later(0, self._fail)

    @raftplug.replicated
    def release(self, amount: "Decimal"):
        pass

    def _log_in(self, password: pydantic.SecretStr, url: str, pin: str):
        pass

    def _fail(self):
        raise ValueError


class InCents(Shop):
    version = 2

    def migrate(self, old_version):
        for line in self.history:
            line.update(at=1000, amount=0)

    @raftplug.replicated
    def release(self, cents: "int"):
        pass

    def _log_in(self, password: pydantic.SecretStr, url: str, pin: pydantic.SecretStr):
        pass


class Rescheduled(Shop):
    version = 2

    def migrate(self, old_version):
        logged.cancel(self.timer)
        logged.call_later(5, self.release, Decimal(1))


@pytest.fixture(scope="module", params=["single", "keyed"])
def rehearse(request, tmp_path_factory):
    path = tmp_path_factory.mktemp("plan") / "backup"
    is_keyed = request.param == "keyed"
    with VirtualCluster(raftplug.keyed(Shop) if is_keyed else Shop) as cluster:
        for key in "aab":
            cluster.client.propose({"key": key, "call": ["hold"]} if is_keyed else ["hold"])
        cluster.sleep(1)
        cluster.client.backup(path)

    def run(name):
        command = ["rehearse", str(path), "--machine", f"{__name__}:{name}"]
        shown = CliRunner().invoke(main, command)
        assert shown.exit_code == 0, shown.output
        (report,) = json.loads(CliRunner().invoke(main, [*command, "--json"]).stdout)["groups"]
        return shown.stdout + shown.stderr, report

    return run


@pytest.mark.slow_cases
def test_rehearse_counts_timers_per_method_and_shows_an_example(rehearse):
    text, report = rehearse("Shop")
    counts = {each["method"]: (each["pending"], each["failed"]) for each in report["timers"]}
    assert counts == {"Card.expire": (3, 0), "_fail": (0, 3), "_log_in": (3, 0), "release": (3, 0)}
    assert {each["objects"] for each in report["timers"]} == {report["objects"] or 1}
    assert 'release(amount="30")' in text and 'Card.expire(days=3, 1="old", by="me")' in text
    assert "no differences" in text and not report["misfits"]


def test_rehearse_warns_if_a_timer_argument_does_not_match_its_annotation(rehearse):
    text, _ = rehearse("InCents")
    assert "passed with 2 WARNINGS" in text
    assert "InCents.release(cents) is annotated as int, which a stored Decimal does not fit" in text


@pytest.mark.slow_cases
def test_rehearse_hides_secrets_in_timer_arguments(rehearse):
    shown = repr(rehearse("InCents"))
    assert "_log_in(password=" in shown and "hunter2" not in shown and "sesame" not in shown


@pytest.mark.slow
def test_rehearse_reports_timers_that_migrate_adds_or_cancels(rehearse):
    text, report = rehearse("Rescheduled")
    count = report["objects"] or 1
    assert f"release: 3 pending, {count} added by the edit, {count} cancelled by the edit" in text
    assert "no differences" not in text


@pytest.mark.slow
def test_rehearse_lists_unannotated_values_and_unstored_class_attributes(rehearse):
    text, report = rehearse("Shop")
    assert list(report["unannotated"]) == ["Card.expire(by)", "Invoice.note", "Shop.history[*]", "Shop.status"]
    assert report["unstored"] == {"Invoice.vat": report["objects"] or 1}
    assert all(name in text for name in [*report["unannotated"], "Invoice.vat"])


@pytest.mark.slow
def test_plan_shows_a_line_for_each_dict_field_in_addition_to_the_total(rehearse):
    text, report = rehearse("InCents")
    assert 'history[*]["amount"]: 3 values, int -> int, sum 90 -> 0' in text
    (change,) = report["plan"]
    assert (change["path"], change["values"], change["before"]["sum"]) == ("history[*][*]", 6, "93")
    assert [field["after"]["sum"] for field in change["fields"]] == ["0", "3000"]


@pytest.mark.slow_cases
@pytest.mark.parametrize("seconds", [0, 60])
def test_rehearse_without_a_terminal_prints_progress_only_if_it_runs_long(rehearse, monkeypatch, seconds):
    monkeypatch.setattr("raftplug.cli.commands.rehearse.monotonic", itertools.count(step=seconds).__next__)
    text, report = rehearse("Shop")
    assert (("1 of 2 objects" if report["objects"] else "1 of 4 steps") in text) == bool(seconds)


def stored(value):
    if type(value) is dict:
        return Pairs([(key, stored(item)) for key, item in value.items()])
    return [*map(stored, value)] if type(value) is list else value


def fields_of(*objects):
    """Return the sum of each field, for objects that have gained these values."""
    plan = Plan()
    for value in objects:
        plan.compare(None, Instance("", {}), Instance("", {"a": stored(value)}))
    fields = [field for change in plan.changes() for field in getattr(change, "fields", ())]
    return {field.path: int(field.after.sum) for field in fields if field.after.sum}


def test_plan_breaks_down_record_like_dicts_by_key_but_not_lookup_tables():
    names = [f"name{number}" for number in range(MOST_KEYS + 1)]
    assert fields_of(dict.fromkeys(names, 1)) == {}
    assert fields_of({"o1": {"net": 1}, "o2": {"net": 2}}) == {'a[*]["net"]': 3}
    assert fields_of(*({name: [{"net": 1}]} for name in names)) == {'a[*][*]["net"]': len(names)}
    assert fields_of([{"net": {"c": 1}, "tax": {"c": 2}}]) == {'a[*]["net"]["c"]': 1, 'a[*]["tax"]["c"]': 2}


def test_plan_hides_a_dict_key_that_is_a_secret_in_any_object():
    found = fields_of({"hunter2": 1}, {"hunter2": 1, "pin": Secret("hunter2")})
    assert list(found.values()) == [2] and "hunter2" not in repr(found)


@pytest.mark.slow_cases
@pytest.mark.parametrize("seed", range(10))
def test_plan_limits_the_number_of_dict_fields_it_lists_without_losing_any_value_from_the_sums(seed):
    rng = random.Random(seed)
    widths = [rng.choice([2, 30, 90]), rng.choice([2, 30, 90]), 3]
    keys = [[str(rng.randrange(width)) for width in widths] for _ in range(400)]
    found = fields_of([{first: {second: {third: 1}}} for first, second, third in keys])
    assert sum(found.values()) == 400 and 3 <= len(found) <= 200
