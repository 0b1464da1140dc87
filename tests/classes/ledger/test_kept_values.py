"""Pending messages, and the results and exceptions cached for idempotency keys, survive edits of their classes."""

import sys
import types
from types import SimpleNamespace

import pytest

import raftplug
from raftplug import codec, errors
from raftplug.classes import calls
from raftplug.classes.evolution.schemas import ClassSchema
from raftplug.machine.adapters import attached
from raftplug.old_data.schema_entries import split_description
from raftplug.testing import VirtualCluster
from raftplug.typed.earlier import tolerant
from raftplug.typed.exceptions import as_declared
from support.carts import Driven

SOURCE = """
import collections, enum, typing
from dataclasses import dataclass
import attrs, pydantic, raftplug

class Mood(enum.Enum):
    GOOD = 1

{header}
    count: int = 0
    {fields}

@dataclass
class Refused(Exception):
    slip: Slip
    {error_fields}

class App(raftplug.Replicated):
    version = {version}
    types = raftplug.Types(Slip)

    @raftplug.replicated
    def send(self):
        raftplug.logged.emit([Slip(count=7), Mood.GOOD])
        return Slip(count=7)

    @raftplug.replicated
    def refuse(self):
        raise Refused(Slip(count=7))
"""
KINDS = {
    "dataclass": "@dataclass\nclass Slip:",
    "slots": "@dataclass(slots=True)\nclass Slip:",
    "frozen": "@dataclass(frozen=True)\nclass Slip:",
    "named tuple": "class Slip(typing.NamedTuple):",
    "attrs": "@attrs.frozen\nclass Slip:",
    "mutable attrs": "@attrs.define\nclass Slip:",
    "pydantic": "class Slip(pydantic.BaseModel):",
}


@pytest.fixture
def edition(monkeypatch):
    def make(kind="dataclass", fields="", error_fields="", version=1, **renamed):
        source = SOURCE.format(header=KINDS[kind], fields=fields, error_fields=error_fields, version=version)
        for old, new in renamed.items():
            source = source.replace(old, new)
        module = types.ModuleType("app")
        monkeypatch.setitem(sys.modules, "app", module)
        exec(source, vars(module))  # noqa: S102
        module.declared = module.App()._raftplug_machine.state.definition.types
        return module

    return make


@pytest.fixture(params=["single", "keyed"])
def directory(request, tmp_path):
    return tmp_path if request.param == "keyed" else None


def once(node, method, key=""):
    return node.apply(node.addressed("a", {calls.ONCE: [method + key, 60, [method]]}))


def kept(node, app, key="", position=0):
    """Return the cached result, the message's slip and the cached exception, as `app` decodes them."""
    reader = tolerant(app.declared, substitutes=True)
    result = reader.decode(once(node, "send", key))
    message = reader.decode(codec.decode(node.machine.ledger.backlog.peek(9)[position][-1]))
    with pytest.raises(Exception, match=r".*") as caught:
        once(node, "refuse", key)
    error = errors.TransitionFailed(type(caught.value).__name__, "")
    error.fields = vars(caught.value)["_raftplug_fields"]
    return result, message[0], as_declared(error, reader)


@pytest.mark.slow_cases
@pytest.mark.parametrize("kind", KINDS)
def test_cached_results_and_messages_get_the_first_deployed_default_of_a_new_field(edition, directory, kind):
    node = Driven((app := edition(kind)).App, directory)
    kept(node, app)
    for default in (1, 2):
        app = edition(kind, f"fee: int = {default}", f"code: int = {default}")
        node.restart(app.App)
        result, message, error = kept(node, app)
        assert result == message == error.slip == app.Slip(count=7, fee=1)
        assert error.code == 1
    assert kind != "pydantic" or result.model_fields_set == {"count"}


@pytest.mark.slow_cases
def test_a_nested_object_gets_the_default_of_the_edit_that_added_an_attribute(edition, directory):
    def nested(assignment):
        fields = f"{assignment}\n    def __init__(self, count=0):\n        self.count = count"
        return edition(**{"@dataclass\nclass Slip:": "class Slip(raftplug.Replicated):"}, fields=fields)

    node = Driven((app := nested("")).App, directory)
    kept(node, app)
    for default in (1, 2):
        node.restart((app := nested(f"fees = [{default}]")).App)
        assert [(slip.count, slip.fees) for slip in kept(node, app)[:2]] == [(7, [1])] * 2


@pytest.mark.slow_cases
def test_cached_result_gets_the_field_default_of_the_first_deployment_after_it_was_cached(edition, directory):
    plain = edition()
    node = Driven(plain.App, directory)
    kept(node, plain, "first")
    node.at.index += 1
    node.restart(edition(fields="fee: int = 1").App)
    node.restart(plain.App)
    kept(node, plain, "second")
    node.at.index += 1
    node.restart((app := edition(fields="fee: int = 2")).App)
    assert [slip.fee for slip in kept(node, app, "first")[:2]] == [1, 1]
    assert [slip.fee for slip in kept(node, app, "second", 1)[:2]] == [2, 2]


def test_under_protocol_4_cached_results_do_not_gain_new_fields(edition):
    node = Driven(edition().App, logs_schemas=False)
    node.machine.effects_for(True, 4)
    node.apply_schema(node.machine.own_schema())
    first = once(node, "send")
    node.apply_schema(Driven(edition(fields="fee: int = 1").App).machine.own_schema())
    assert once(node, "send") == first
    assert len(node.machine.ledger.plain()) == 4


@pytest.mark.slow_cases
def test_field_default_deployed_under_protocol_4_stays_fixed_for_cached_results_at_protocol_5(edition, directory):
    node = Driven(edition().App, directory)
    node.machine.effects_for(True, 4)
    once(node, "send")
    node.logs_schemas = False
    node.restart(edition(fields="fee: int = 1").App)
    node.logs_schemas = True
    for protocol in (4, 5):
        node.machine.effects_for(True, protocol)
        node.lead()
        node.machine.lacks_schema()  # A replica calls this after each schema entry.
    node.restart((app := edition(fields="fee: int = 2")).App)
    assert [slip.fee for slip in kept(node, app)[:2]] == [1, 1]


@pytest.mark.slow
def test_cached_exception_gets_the_first_deployed_default_if_only_its_class_is_edited(edition, directory):
    node = Driven((app := edition()).App, directory)
    kept(node, app)
    for default in (1, 2):
        node.restart((app := edition(error_fields=f"code: int = {default}")).App)
    assert kept(node, app)[2].code == 1


def test_replicas_with_different_code_deliver_identical_messages(edition):
    nodes = [Driven(edition().App) for _ in range(2)]
    for node in nodes:
        once(node, "send")
    nodes[0].restart(edition(fields="fee: int = 1").App)
    nodes[1].apply_schema(nodes[0].machine.own_schema())
    assert nodes[0].apply({calls.RECEIVE: 5}) == nodes[1].apply({calls.RECEIVE: 5})
    assert nodes[0].machine.digest() == nodes[1].machine.digest()


@pytest.mark.slow
@pytest.mark.parametrize("old", KINDS)
def test_cached_value_keeps_its_fields_if_its_class_changes_kind_such_as_dataclass_to_model(edition, old):
    before = edition(old, "note: str = 'old'")
    plain = before.declared.encode(before.Slip(count=7))
    for new in KINDS:
        app = edition(new, "note: str = 'new'\n    fee: int = 1")
        assert tolerant(app.declared, substitutes=False).decode(plain) == app.Slip(count=7, note="old", fee=1)


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_cached_value_with_a_renamed_field_keeps_the_old_field_instead_of_a_default(edition, directory, kind):
    app = edition(kind, "old: int = 5", "old: int = 5")
    node = Driven(app.App, directory)
    kept(node, app)
    for version, fields in (2, "old: int = 0\n    new: int = 0"), (3, "new: int = 0"):
        node.restart((app := edition(kind, fields, fields, version)).App)
        node.upgrade()
    result, message, error = kept(node, app)
    assert result == message == error.slip == SimpleNamespace(count=7, old=5)
    assert (error.old, hasattr(error, "new"), isinstance(error, app.Refused)) == (5, False, True)


def test_cached_value_keeps_its_class_if_a_field_is_removed_after_another_was_added(edition):
    app = edition(fields="old: int = 5")
    node = Driven(app.App)
    kept(node, app)
    for fields in ("old: int = 5\n    fee: int = 1", "fee: int = 2"):
        node.restart((app := edition(fields=fields)).App)
    assert kept(node, app)[:2] == (app.Slip(7, 1), app.Slip(7, 1))


def test_cached_value_keeps_a_stored_field_that_a_new_property_would_hide(edition):
    before = edition(fields="total: int = 14")
    plain = before.declared.encode(before.Slip(7))
    for factor, keeps_class in (2, True), (3, False):
        app = edition(fields=f"total = property(lambda self: {factor} * self.count)")
        slip = tolerant(app.declared, substitutes=False).decode(plain)
        assert (slip.total, isinstance(slip, app.Slip)) == (14, keeps_class)


def test_cached_value_of_a_missing_or_incompatible_class_decodes_to_generic_data(edition):
    reader = tolerant(edition().declared, substitutes=True)
    slip = {"~object": ["Slip", {"count": 7}]}
    assert [item.count for item in reader.decode({"~set": [slip]})] == [7]  # The class is unhashable.
    assert reader.decode({"~object": ["Gone", {"~value": "text"}]}) == "text"
    assert reader.decode({"~object": ["Slip", {"~value": "text"}]}) == "text"
    assert reader.decode({"~object": ["Mood", {"count": 7}]}).count == 7
    assert reader.decode({"~enum": ["Slip", "GOOD"]}) == "GOOD"
    assert reader.decode({"~defaultdict": ["Gone", [["a", 1]]]}) == {"a": 1}


def test_cached_exception_arrives_as_its_renamed_class_if_that_is_declared_under_the_old_name(edition):
    app = edition(Refused="Declined")
    error = as_declared(errors.TransitionFailed("Refused", "no"), raftplug.Types(Refused=app.Declined))
    assert isinstance(error, app.Declined)


@pytest.mark.slow
@pytest.mark.parametrize("is_keyed", [False, True])
def test_message_of_a_renamed_class_is_readable_by_newer_workers_but_not_by_older_ones(edition, is_keyed):
    old, new = edition(), edition(Slip="Bill", GOOD="FINE")
    machine = raftplug.keyed if is_keyed else lambda kind: kind

    def source(app):
        return (raftplug.objects if is_keyed else raftplug.proxy)(app.App, cluster.client)

    def send(app):
        (source(app)["a"] if is_keyed else source(app)).send()

    with VirtualCluster(machine(old.App)) as cluster:
        cluster.sleep(3)
        send(old)
        cluster.client.snapshot()
        cluster._machine = machine(new.App)
        for id in list(cluster.nodes):
            cluster.restart(id)
        cluster.sleep(3)
        assert raftplug.outbox(source(new)).receive(1).body == [SimpleNamespace(count=7), "GOOD"]
        send(new)
        message = raftplug.outbox(source(old)).receive(1)
        with pytest.raises(errors.InvalidTransition, match="Bill"):
            _ = message.body


class Fees(raftplug.Replicated):
    def __init__(self):
        self.rate = 1


class Office(raftplug.Replicated):
    def __init__(self):
        self.fees = Fees()

    @raftplug.replicated
    def raise_rate(self):
        self.fees.rate += 1


def test_schema_includes_the_defaults_of_a_nested_object_even_before_the_first_seal(caplog):
    machine = attached(Office())
    machine.effects_for(False)  # As at a node's start, before the log is read.
    shape = ClassSchema.decode(machine.own_schema())
    assert b"rate" in split_description(shape)[1]
    assert "cannot be logged" not in caplog.text


NAMESAKES = """
from dataclasses import dataclass
import raftplug

class Stock:
    @dataclass
    class Refused(Exception):
        count: int
        {stock}

class Bank:
    @dataclass
    class Refused(Exception):
        count: int
        {bank}

class App(raftplug.Replicated):
    types = raftplug.Types(Stock.Refused, {declared})

    @raftplug.replicated
    def reserve(self):
        raise Stock.Refused(1)

    @raftplug.replicated
    def pay(self):
        raise Bank.Refused(1)
"""


@pytest.mark.parametrize(
    ("declared", "protocol", "codes"),
    [("Declined=Bank.Refused", 5, [1, 2]), ("", 5, [1, None]), ("Declined=Bank.Refused", 4, [None, None])],
)
def test_exception_classes_with_the_same_name_do_not_share_field_defaults(monkeypatch, declared, protocol, codes):
    def app(stock="", bank=""):
        module = types.ModuleType("app")
        monkeypatch.setitem(sys.modules, "app", module)
        exec(NAMESAKES.format(stock=stock, bank=bank, declared=declared), vars(module))  # noqa: S102
        return module.App

    def code(method):
        with pytest.raises(Exception, match="1") as caught:
            once(node, method)
        return (vars(caught.value).get("_raftplug_fields") or {}).get("code")

    node = Driven(app(), logs_schemas=False)
    node.machine.effects_for(True, protocol)
    node.logs_schemas = True
    node.lead()
    assert [code("reserve"), code("pay")] == [None, None]
    node.restart(app("code: int = 1", "code: int = 2"))
    assert [code("reserve"), code("pay")] == codes
