"""Tests that values and exceptions pass between a class, other libraries and its callers as in a plain program."""

import subprocess
import sys
import types
from collections import OrderedDict, defaultdict
from dataclasses import dataclass
from datetime import datetime, timedelta, timezone

import pytest

import raftplug
from raftplug import errors
from raftplug.base.protocol import ACTS_AS_PYTHON
from raftplug.replica.apply.checksums import checksum_of_error
from raftplug.testing import VirtualCluster
from support.carts import Driven


@dataclass
class Line:
    count: int


class Make:
    function = None


@raftplug.unchecked
def made(subject):
    return Make.function(subject)


class Box(raftplug.Replicated):
    types = raftplug.Types(Line)

    def __init__(self):
        self.value = None

    @raftplug.replicated
    def store(self):
        self.value = made(self)

    @raftplug.replicated
    def compute(self):
        return made(self)

    def get(self):
        return self.value


def box_at(protocol):
    group = Driven(Box, None)
    group.machine.effects_for(True, protocol)
    return group


def call(group, method, function):
    Make.function = function
    return group.apply([method])


@pytest.fixture
def box():
    return box_at(ACTS_AS_PYTHON + 1)


def plain_value():
    shared = [1, {2}]
    return {"a": shared, "b": shared, "t": (1, [2])}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("dump", "make"),
    [
        ("safe_dump", plain_value),
        ("dump", plain_value),
        ("dump", lambda: [OrderedDict(b=1, a=2), defaultdict(list, a=[1]), Line(3)]),
        ("orjson", lambda: {"lines": [Line(3)]}),
    ],
)
def test_serializer_writes_a_stored_value_like_a_plain_one(box, dump, make):
    import orjson
    import yaml

    function = orjson.dumps if dump == "orjson" else getattr(yaml, dump)
    call(box, "store", lambda _: make())
    assert call(box, "compute", lambda box: function(box.value)) == function(make())


@pytest.mark.slow
@pytest.mark.process
def test_yaml_writes_a_mirrors_value_in_a_process_without_a_class():
    code = """
import yaml
from raftplug.testing import ThreeNodes
from raftplug_kv import DistributedDict
with ThreeNodes("kv") as cluster:
    settings = DistributedDict(cluster.client, "app/")
    settings["hosts"] = ["a", "b"]
    with settings.mirror() as mirror:
        assert yaml.safe_dump(mirror["hosts"]) == yaml.safe_dump(["a", "b"])
"""
    subprocess.run([sys.executable, "-c", code], check=True)


@pytest.mark.slow
def test_call_from_before_protocol_10_keeps_the_outcome_that_a_serializer_gave_it():
    import orjson
    import yaml

    box = box_at(ACTS_AS_PYTHON)
    call(box, "store", lambda _: {"line": Line(3)})
    assert call(box, "compute", lambda box: orjson.dumps(box.value, default=str)) == b'{"line":"Line(count=3)"}'
    assert call(box, "compute", lambda box: yaml.dump(box.value)).startswith("!!python/object/new:builtins.dict")
    with pytest.raises(yaml.YAMLError):
        call(box, "compute", lambda box: yaml.safe_dump(box.value))
    assert orjson.dumps(box.machine.subject.value) == b'{"line":{"count":3}}'


@pytest.mark.slow
def test_numpy_scalar_is_stored_and_returned_as_the_built_in_value(box):
    import numpy

    values = [numpy.int64(7), numpy.float32(0.5), numpy.float64(0.1), numpy.bool_(True), numpy.uint64(2**64 - 1)]
    call(box, "store", lambda _: {"all": values, "one": (values[0],)})
    stored = box.machine.subject.value
    expected = [7, 0.5, 0.1, True, 2**64 - 1]
    for found in (stored["all"], call(box, "compute", lambda _: values)):
        assert [(type(each), each) for each in found] == [(type(each), each) for each in expected]
    assert type(stored["one"][0]) is int
    with pytest.raises(errors.InvalidTransition, match=r"item\(\)"):
        call(box, "store", lambda _: {values[0]: 1})
    for value in (numpy.timedelta64(1, "ns"), numpy.complex64(1)):
        with pytest.raises(errors.InvalidTransition):
            call(box, "store", lambda _, value=value: value)
    for method in ("store", "compute"):
        with pytest.raises(errors.InvalidTransition):
            call(box_at(ACTS_AS_PYTHON), method, lambda _: values[0])


@pytest.mark.slow
def test_fixed_offset_of_a_library_is_stored_as_a_timezone_but_a_zone_with_rules_is_refused(box):
    import pytz
    from dateutil import tz

    noon = datetime(2027, 1, 2, 12)
    for zone, hours in (tz.UTC, 0), (tz.tzoffset(None, 3600), 1), (pytz.utc, 0), (pytz.FixedOffset(-120), -2):
        call(box, "store", lambda _, zone=zone: [noon.replace(tzinfo=zone)])
        (stored,) = box.machine.subject.value
        assert (stored.replace(tzinfo=None), stored.tzinfo) == (noon, timezone(timedelta(hours=hours)))
    for group, zone in (box, tz.gettz("Europe/Berlin")), (box_at(ACTS_AS_PYTHON), tz.UTC):
        with pytest.raises(errors.InvalidTransition, match="ZoneInfo"):
            call(group, "store", lambda _, zone=zone: noon.replace(tzinfo=zone))


def module_of(monkeypatch, name, source):
    monkeypatch.setitem(sys.modules, name, module := types.ModuleType(name))
    exec(source, vars(module))  # noqa: S102
    return module


NAMESAKE = """
import dataclasses, raftplug
@dataclasses.dataclass
class {name}(Exception):
    plan: str
class Account(raftplug.Replicated):
    data: bytes = b""
    @raftplug.replicated
    def charge(self):
        raise {name}("basic")
    @raftplug.replicated
    def charge_later(self):
        raftplug.logged.call_later(1, self.charge)
    @raftplug.replicated
    def grow(self):
        self.data = bytes(100_000)
    def look(self):
        raise {name}("basic")
"""


@pytest.mark.parametrize("name", errors._ACTED_ON)
def test_own_exception_with_the_name_of_a_refusal_is_caught_and_never_mistaken(monkeypatch, name):
    module = module_of(monkeypatch, "namesake", NAMESAKE.format(name=name))
    own = getattr(module, name)
    with VirtualCluster(module.Account, raftplug.Settings(max_state_bytes=50_000)) as cluster:
        account = raftplug.proxy(module.Account, cluster.client)
        once = raftplug.idempotent(account, "a key")
        for method in (account.charge, once.charge, once.charge):
            with pytest.raises(own) as raised:
                method()
            assert not isinstance(raised.value, errors.QuotaExceeded | errors.IdempotencyConflict)
            assert (raised.value.plan, raftplug.was_executed(raised.value)) == ("basic", True)
        with pytest.raises(own):
            account.look()
        with pytest.raises(errors.QuotaExceeded) as refused:
            account.grow()
        assert not isinstance(refused.value, own)
        account.charge_later()
        cluster.sleep(3)
        assert len(raftplug.outbox(account).failed_timers()) == 1
    assert checksum_of_error(raised.value.kind) == checksum_of_error(name)  # Earlier logs have that one.


PLANS = """
import pydantic, raftplug
class Plan(pydantic.BaseModel):
    name: str
    {more}
class Plans(raftplug.Replicated):
    plan: Plan | None = None
    @raftplug.replicated
    def save(self, plan: Plan) -> None:
        self.plan = plan
    def get(self) -> Plan:
        return self.plan
"""


def test_older_caller_keeps_the_fields_that_its_model_lacks(monkeypatch):
    new = module_of(monkeypatch, "new_plans", PLANS.format(more="cap: int = 0"))
    old = module_of(monkeypatch, "old_plans", PLANS.format(more=""))
    with VirtualCluster(new.Plans) as cluster:
        current, older = (raftplug.proxy(each.Plans, cluster.client) for each in (new, old))
        current.save(new.Plan(name="basic", cap=500))
        plan = older.get()
        assert plan.model_dump() == {"name": "basic"} and plan == old.Plan(name="basic")
        plan.name = "gold"
        older.save(plan)
        older.save(older.get().model_copy(update={"name": "platinum"}))
        assert current.get() == new.Plan(name="platinum", cap=500)
