"""Tests that `Types` preserves the types of common Python values, and constructs only declared classes."""

from collections import Counter, OrderedDict, defaultdict, deque
from concurrent.futures import Future
from dataclasses import dataclass
from datetime import UTC, timedelta, timezone
from decimal import Decimal
from zoneinfo import ZoneInfo

import pytest
from hypothesis import given
from hypothesis import strategies as st

import raftplug
from raftplug import codec, errors
from raftplug.testing import ThreeNodes
from raftplug.testing.kits.machine import checks
from raftplug.typed.types import TAGS
from support.plain_classes import CLASSES, Color, Item, Member, Model, Pair, Plain, Point, Right, Slotted, graph

TYPES = raftplug.Types(*CLASSES)
zones = st.sampled_from([None, UTC, timezone(timedelta(hours=2), "CEST"), ZoneInfo("Europe/Berlin")])
plain_scalars = st.none() | st.booleans() | st.integers(-9, 9) | st.text(max_size=3) | st.sampled_from(sorted(TAGS))
keys = st.one_of(
    plain_scalars,
    st.integers(),
    st.integers(1 << 64, 1 << 200),
    st.binary(max_size=3),
    st.decimals(allow_nan=False),
    st.uuids(),
    st.dates(),
    st.timedeltas(),
    st.times(timezones=zones),
    st.datetimes(timezones=zones),
    st.sampled_from([Color.RED, Right.READ | Right.WRITE, Right(0), (1, "a"), Point(1)]),
)


def containers(values):
    lists, dicts = st.lists(values, max_size=3), st.dictionaries(keys, values, max_size=3)
    return st.one_of(
        lists,
        dicts,
        st.sets(keys, max_size=3),
        st.frozensets(keys, max_size=3),
        *(
            lists.map(kind)
            for kind in (tuple, deque, lambda items: deque(items, 5), lambda items: Item("a", parts=items))
        ),
        *(dicts.map(kind) for kind in (OrderedDict, Counter, lambda items: defaultdict(list, items))),
        *(values.map(kind) for kind in (Plain, Pair, Slotted, lambda each: Point(1, each), lambda each: Model(x=each))),
    )


@pytest.mark.slow
@given(st.recursive(keys | st.floats(), containers, max_leaves=8))
def test_encode_and_decode_preserve_value_type_and_order(value):
    sent = codec.decode(codec.encode(TYPES.encode(value)))
    assert graph(TYPES.decode(sent)) == graph(TYPES.decode(sent, TYPES.known())) == graph(value)


names = st.sampled_from([*TYPES.classes(), "os.system", "Decimal", "RED", "name", "2030-01-01", "Europe", "../a"])
garbage = st.recursive(
    plain_scalars | names,
    lambda inner: (
        st.lists(inner, max_size=4) | st.dictionaries(st.sampled_from([*sorted(TAGS), "name"]), inner, max_size=1)
    ),
    max_leaves=8,
)


@pytest.mark.slow
@given(st.sampled_from(sorted(TAGS)), garbage)
def test_decode_of_arbitrary_tagged_data_succeeds_or_raises_invalid_transition(tag, body):
    try:
        value = TYPES.decode({tag: body}, TYPES.known())
    except errors.InvalidTransition:
        return
    TYPES.encode(value)


def test_only_declared_classes_and_their_fields_are_accepted():
    known = TYPES.known()
    for plain, text in (
        ({"~object": ["Popen", {}]}, "has no class 'Popen'"),
        ({"~object": ["Item", {"name": "a", "size": 1}]}, "Item has no 'size'"),
        ({"~object": ["Item", {}]}, "Item lacks its field name"),
        ({"~enum": ["Color", "GREEN"]}, "Color has no 'GREEN'"),
        ({"~defaultdict": ["eval", []]}, "no class 'eval' is declared"),
        ({"~datetime": ["2030-01-01T00:00:00", 0, "Europe", None]}, "time zone"),
    ):
        with pytest.raises(errors.InvalidTransition, match=text):
            TYPES.decode(plain, known)
    assert TYPES.decode({"~object": ["Item", {"name": "a"}]}, known) == Item("a")
    with pytest.raises(errors.InvalidArgument, match="cannot declare"):
        raftplug.Types(dict)
    with pytest.raises(errors.InvalidTransition, match="contains itself"):
        TYPES.encode((cycle := [], cycle.append(cycle)))


@dataclass
class Deposit:
    amount: Decimal
    color: Color = Color.RED


class Overdrawn(Exception):
    pass


class Bank(raftplug.StateMachine):
    types = raftplug.Types(Deposit, Overdrawn)

    def __init__(self):
        self.balances = {}

    def apply_transition(self, deposit):
        balance = self.balances.get(deposit.color, 0) + deposit.amount
        if balance < 0:
            raise Overdrawn(balance, deposit)
        self.balances[deposit.color] = balance
        return deposit.color, balance

    def query(self, color):
        if color is None:
            (later := Future()).set_result(set(self.balances))
            return later
        return self.balances.get(color) or raftplug.Wait("never", answer=Decimal(0))

    def create_snapshot(self, index, term):
        return raftplug.Snapshot(index, term, self.balances)

    def set_snapshot(self, snapshot):
        self.balances = snapshot.data

    def example_transition(self, random):
        return Deposit(Decimal(random.randrange(-3, 9)) / 4)


class BatchBank(Bank):
    def apply_batch(self, deposits):
        results = []
        for each in deposits:
            try:
                results.append(self.apply_transition(each))
            except Exception as error:
                results.append(error)
        return results


@pytest.mark.slow
@pytest.mark.sim
@pytest.mark.parametrize("check", checks(BatchBank), ids=str)
def test_state_machine_with_types_passes_the_conformance_checks(check):
    check()


@pytest.mark.slow_cases
@pytest.mark.parametrize("kind", [Bank, BatchBank])
def test_typed_values_work_in_transitions_queries_exceptions_and_snapshots(kind):
    with ThreeNodes(kind) as three:
        for client in (three.client, three.nodes["n1"]):
            bank = raftplug.TypedClient(kind.types, client)
            color, balance = bank.propose(Deposit(Decimal("0.10")), 60)
            assert color is Color.RED and balance == bank.read(color, 60) and type(balance) is Decimal
            assert bank.wait(Color.BLUE, 0) == 0 and bank.read(None, 60) == {Color.RED}
            with pytest.raises(Overdrawn) as raised:
                bank.propose(Deposit(Decimal(-1)), 60)
            assert raised.value.args == (balance - 1, Deposit(Decimal(-1)))
        with pytest.raises(errors.TransitionFailed, match=r"^Overdrawn: \(Decimal"):
            three.client.propose(kind.types.encode(Deposit(Decimal(-1))), 60)
        assert three.nodes["n1"].read(lambda bank: type(bank), timeout=60) is kind
    member = Member(kind)
    member.machine.apply_transition(kind.types.encode(Deposit(Decimal(1))))
    assert Member(kind, member).subject.balances == {Color.RED: Decimal(1)}
