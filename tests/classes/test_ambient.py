"""A replicated method neither sees nor changes the calling thread's decimal context and context variables."""

import contextvars
import decimal
from decimal import Decimal

import pytest

import raftplug
from raftplug import logged
from raftplug.classes.refusals import ACCEPT
from raftplug.errors import UnsafeCode
from raftplug.testing import VirtualCluster, advance
from support.carts import Driven

USER = contextvars.ContextVar("user", default="nobody")


def cents():
    return str(Decimal("0.125").quantize(Decimal("0.01")))


@raftplug.unchecked
def round_up():
    decimal.getcontext().rounding = decimal.ROUND_UP
    return USER.get()


class Till(raftplug.Replicated):
    def __init__(self):
        self.seen = [cents()]

    @raftplug.replicated
    def charge(self):
        self.seen.append(cents())
        logged.call_later(1, self._note)
        return round_up()

    def _note(self):
        self.seen.append(cents())

    def all(self):
        return [*self.seen, cents()]

    @property
    def price(self):
        return cents()

    def generous(self):
        with decimal.localcontext(rounding=decimal.ROUND_UP):
            return self.price


class Till2(Till):
    version = 2

    def migrate(self, old_version):
        self.seen.append(cents())


@pytest.fixture(autouse=True)
def caller():
    token = USER.set("alice")
    with decimal.localcontext(rounding=decimal.ROUND_HALF_UP) as context:
        yield
        assert decimal.getcontext() is context and context.rounding == decimal.ROUND_HALF_UP
    USER.reset(token)


def results(till, sleep):
    users = [till.charge(), till.charge()]
    sleep(2)
    return {*users, *till.all(), till.price}, till.generous()


@pytest.mark.slow_cases
@pytest.mark.parametrize(("default", "price"), [(decimal.ROUND_HALF_EVEN, "0.12"), (decimal.ROUND_CEILING, "0.13")])
def test_calls_use_the_default_decimal_context_and_context_vars_in_tests_and_on_nodes(monkeypatch, default, price):
    monkeypatch.setattr(decimal.DefaultContext, "rounding", default)
    till = Till()
    assert results(till, lambda seconds: advance(till, seconds)) == ({"nobody", price}, "0.13")
    with VirtualCluster(Till) as cluster:
        assert results(raftplug.proxy(Till, cluster.client), cluster.sleep) == ({"nobody", price}, "0.13")


def test_migrate_uses_the_default_decimal_context_but_protocol_3_calls_do_not():
    till = Driven(Till)
    till.restart(Till2)
    till.upgrade()
    till.machine.effects_for(True, 3)
    with decimal.localcontext():
        till.call("", "charge")
    assert till.read("", "all") == ["0.12", "0.12", "0.13", "0.12"]


def imported_with_rounding_up():
    with decimal.localcontext(rounding=decimal.ROUND_UP):
        return type("Till", (Till,), {})


def test_init_uses_the_import_time_decimal_context_and_warns_if_it_is_not_the_default(caplog):
    kind = imported_with_rounding_up()
    assert kind().all() == ["0.13", "0.12"]
    with VirtualCluster(kind) as cluster:
        assert raftplug.proxy(kind, cluster.client).all() == ["0.13", "0.12"]
    assert caplog.text.count("differs in rounding") == 1


def imported_with_half_up(method):
    with decimal.localcontext(rounding=decimal.ROUND_HALF_UP):
        return type("Price", (raftplug.Replicated,), {"price": method})


@pytest.mark.parametrize("is_keyed", [False, True])
def test_class_is_refused_if_its_decimals_would_ignore_the_context_that_was_set_at_import(tmp_path, is_keyed):
    kind = imported_with_half_up(lambda self: cents())
    with pytest.raises(UnsafeCode, match=rf"(?s)differs in rounding.*localcontext.*{ACCEPT}"):
        Driven(kind, tmp_path) if is_keyed else kind()


HALF_UP = {"rounding": decimal.ROUND_HALF_UP}


def imported_with(settings, expression):
    method = eval(f"lambda self, x='0.125': {expression}")  # noqa: S307
    with decimal.localcontext(decimal.DefaultContext, **settings):
        return type("Price", (raftplug.Replicated,), {"price": method})


@pytest.mark.parametrize(
    ("settings", "expression"),
    [
        (HALF_UP, "round(Decimal(x), 2)"),
        (HALF_UP, "Decimal(x) / 3"),
        (HALF_UP, "f'{Decimal(x):.2f}'"),
        (HALF_UP, "Decimal(x).to_integral_value()"),
        (HALF_UP, "Decimal(x).quantize(Decimal(1), context=None)"),
        ({"prec": 2}, "Decimal(x) + 1"),
    ],
)
def test_class_is_refused_if_an_operation_would_round_by_the_ignored_decimal_setting(settings, expression):
    with pytest.raises(UnsafeCode, match="possibly changed after the import"):
        imported_with(settings, expression)()


@pytest.mark.parametrize(
    ("settings", "expression", "result"),
    [
        ({"traps": [decimal.FloatOperation]}, "Decimal(x) / 5", "0.025"),
        ({"prec": 50}, "Decimal(x) + 1", "1.125"),
        ({"prec": 2}, "Decimal(x)", "0.125"),
        (HALF_UP, "f'{Decimal(x) + 1}'", "1.125"),
        (HALF_UP, "Decimal(x).quantize(Decimal('0.01'), rounding=decimal.ROUND_HALF_UP)", "0.13"),
        (HALF_UP, "Decimal(x).quantize(Decimal('0.01'), decimal.ROUND_HALF_UP)", "0.13"),
    ],
)
def test_ignored_decimal_setting_only_warns_if_no_operation_rounds_by_it(caplog, settings, expression, result):
    assert str(imported_with(settings, expression)().price()) == result
    assert "which differs in" in caplog.text


def test_refused_decimal_context_gives_the_earlier_results_if_refused_code_is_accepted(monkeypatch):
    monkeypatch.setenv(ACCEPT, "1")
    assert imported_with_half_up(lambda self: cents())().price() == "0.12"


def test_import_time_decimal_context_is_accepted_without_decimals_or_if_it_is_the_default(monkeypatch):
    assert imported_with_half_up(lambda self: 1)().price() == 1
    monkeypatch.setattr(decimal.DefaultContext, "rounding", decimal.ROUND_HALF_UP)
    assert imported_with_half_up(lambda self: cents())().price() == "0.13"


@pytest.mark.parametrize(("protocol", "price"), [(4, "0.12"), (5, "0.13")])
def test_new_keyed_objects_use_the_import_time_decimal_context_only_from_protocol_5_on(tmp_path, protocol, price):
    till = Driven(imported_with_rounding_up(), tmp_path, logs_schemas=False)
    till.machine.effects_for(True, protocol)
    till.apply_schema(till.machine.own_schema())
    assert till.read("a", "all") == [price, "0.12"]
