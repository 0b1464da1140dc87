"""Code that would give replicas different states is refused when its class is loaded; harmless code is not."""

import functools
import sys
import textwrap
import types

import pytest

import raftplug
from raftplug import errors

HEAD = """
import bisect, copy, dataclasses, datetime, decimal, functools, hashlib, heapq, itertools, json, logging, math, os
import pathlib, random, re, secrets, socket, time, typing, uuid
import time as clock
from dataclasses import dataclass, field
from datetime import datetime as dt
from random import choice
from time import time as now
import pydantic
import raftplug
from raftplug import logged

LOG = logging.getLogger("shop")
RATES = {"EUR": 1}
SEEN = []
NUMBERS = itertools.count()
GENERATOR = random.Random(1)
HANDLERS = {"a": lambda: time.time()}
STAMP = functools.partial(time.time)
total = 0
ROLES = {"a", "b"}
TEMPLATE = {"tags": []}
STARTED = datetime.datetime(2030, 1, 1, microsecond=5)

class Row(typing.TypedDict):
    a: int

class Sized(typing.Protocol):
    pass

class User:
    badges = []

def stamp():
    return indirect()

def indirect():
    return time.monotonic()

@raftplug.unchecked
def took():
    return time.perf_counter()

@functools.cache
def square(number):
    return number * number

@dataclass
class Order:
    id: uuid.UUID = field(default_factory=uuid.uuid4)

    def age(self):
        return dt.now()

@dataclass(frozen=True)
class Money:
    cents: int

    def __post_init__(self):
        object.__setattr__(self, "cents", int(self.cents))

class Ticket(pydantic.BaseModel):
    at: dt = pydantic.Field(default_factory=dt.now)

class Shop(raftplug.Replicated):
    LIMITS = {"a": 1}
    types = raftplug.Types(User)
    source = staticmethod(time.time)

    def __init__(self):
        self.items, self.order = [], None

    def report(self):
        return time.time(), random.random()

    def _stamp(self):
        return time.time()

    @property
    def today(self):
        return datetime.date.today()

    @raftplug.replicated
    def change(self, order: Order = None, seen=[]):
"""
REFUSED = {
    "logged.now": [
        *("time.time()", "clock.time_ns()", "now()", "dt.now()", "datetime.datetime.utcnow()", "self.today"),
        *("datetime.date.today()", "stamp()", "self._stamp()", "self.source()", "HANDLERS['a']()", "STAMP()"),
        *("t = time\nt.time()", "getattr(time, 'time')()", "import time as t\nt.time()", "order.age()", "Ticket()"),
        *("from time import monotonic\nmonotonic()", "[time.time() for _ in seen]", "time.strftime('%Y')"),
        *("logged.call_later(1, self._stamp)", "self.report()", "self.items.append(STARTED)"),
    ],
    "logged.uuid4": ["uuid.uuid4().hex", "uuid.uuid1()", "Order()", "from uuid import uuid4\nuuid4()"],
    "logged.random": [
        *("random.random()", "choice([1])", "random.shuffle(self.items)", "secrets.token_hex()", "os.urandom(4)"),
        *("random.Random().random()", "random.SystemRandom()", "GENERATOR.random()"),
    ],
    "as an argument": [
        *("open('a').read()", "pathlib.Path('a').read_text()", "os.environ['A']", "os.getenv('A')", "os.getpid()"),
        *("os.path.exists('a')", "socket.gethostname()", "import subprocess\nsubprocess.run(['a'])"),
    ],
    "bypasses the tracking": [
        *("heapq.heappush(self.items, 1)", "list.append(self.items, 1)", "dict.__setitem__(vars(self), 'a', 1)"),
        "object.__setattr__(self, 'a', 1)",
    ],
    "keep the value in an attribute": [
        *("global total\ntotal += 1", "SEEN.append(1)", "RATES['USD'] = 2", "del RATES['EUR']", "next(NUMBERS)"),
        *("seen.append(1)", "self.LIMITS['a'] += 1", "rates = RATES\nrates.update(a=1)", "Shop.count = 1"),
        *("Shop.LIMITS['b'] = 1", "order.__dict__['id'] = 1", "self.items[0].badges.append(1)"),
    ],
    "differs between processes": [
        *("hash('a')", "id(order)", "self.items = list(set(self.items))", "for each in {order, 1}:\n    pass"),
        *("list(ROLES)", "{each: 0 for each in ROLES}", "list(RATES.keys() - {1})", "','.join(set(self.items))"),
        *("[*set(self.items)]", "set(self.items).pop()", "[each for each in set(self.items).difference(RATES)]"),
        "names = set(self.items)\nfor each in names:\n    pass",
    ],
    "name a time zone": ["dt.fromtimestamp(1)", "logged.now().astimezone()"],
    "localcontext": ["decimal.getcontext().prec = 3"],
}
HARMLESS = [
    *("LOG.info('changed')", "print('a')", "took()", "square(3)", "Money(1)", "order and order.id", "math.sqrt(2)"),
    *(
        "dt.fromisoformat('2030-01-01')",
        "datetime.timedelta(1)",
        "uuid.UUID(int=1)",
        "uuid.uuid5(uuid.NAMESPACE_DNS, 'a')",
    ),
    *("random.Random(7).random()", "logged.random().choice([1])", "logged.now()", "logged.uuid4()", "time.sleep(0)"),
    *("hashlib.sha256(b'a').hexdigest()", "json.dumps([1])", "re.match('a', 'a')", "os.path.join('a', 'b')"),
    *("bisect.insort(self.items, 1)", "heapq.nsmallest(1, self.items)", "raftplug.heaps.heappush(self.items, 1)"),
    *(
        "self.items.append(RATES['EUR'])",
        "RATES.get('a')",
        "rates = dict(RATES)\nrates['a'] = 1",
        "copy.deepcopy(RATES)",
    ),
    *("self.items = sorted(set(self.items))", "len(list(set(self.items)))", "1 in {1, 2}", "self.LIMITS['a']"),
    *(
        "time = 1\nid = time + 1\nopen = id",
        "self.time = 1",
        "pathlib.PurePosixPath('a').name",
        "self.items[0:] = SEEN",
    ),
    *("count = 0\ndef add():\n    nonlocal count\n    count += 1\nadd()", "self.__dict__.update(a=1)"),
    "copy.copy(self.items)[0:] = []",
    *("Row(a=1), Sized", "sorted(each for each in ROLES)", "{each for each in ROLES}", "any(each for each in ROLES)"),
    *("self.items = set(ROLES) | ROLES", "list({1, 2} and [3])", "dt.fromtimestamp(1, datetime.UTC)", "'a' in ROLES"),
    *("try:\n    pass\nexcept (OSError, socket.timeout):\n    pass", "import sys\nsys.stderr.write('')"),
]


@pytest.fixture
def load(monkeypatch):
    def load(body):
        module = types.ModuleType("scanned_shop")
        monkeypatch.setitem(sys.modules, module.__name__, module)
        source = HEAD + textwrap.indent(body, " " * 8) + "\n"
        exec(compile(source, "shop.py", "exec"), vars(module))  # noqa: S102
        return module.Shop()

    return load


@pytest.mark.parametrize(("advice", "body"), [(advice, each) for advice, all in REFUSED.items() for each in all])
def test_a_hazard_is_refused_with_its_file_line_and_replacement(load, advice, body):
    with pytest.raises(errors.UnsafeCode, match=rf"shop\.py:\d+: .*{advice}"):
        load(body)


def test_the_line_is_that_of_the_use(load):
    with pytest.raises(errors.UnsafeCode, match=rf"shop\.py:{HEAD.count(chr(10)) + 2}: uuid\.uuid4: use"):
        load("pass\nself.items.append(uuid.uuid4())")


@pytest.mark.parametrize("body", HARMLESS)
def test_harmless_code_is_accepted_and_runs(load, body):
    assert load(body).change() is None


@pytest.mark.parametrize("cache", [functools.cached_property, functools.lru_cache])
def test_a_cache_on_the_state_is_refused(cache):
    with pytest.raises(errors.UnsafeCode, match=r"test_scan\.py:\d+: the cache of Shop\.total"):

        class Shop(raftplug.Replicated):
            @cache
            def total(self):
                return 0


@pytest.mark.parametrize("body", ["dict(TEMPLATE)['tags'].append(1)", "self.items = seen\nself.items.append(1)"])
def test_a_change_of_a_constant_through_an_alias_fails_the_call_and_is_undone(load, body):
    shop = load(body)
    with pytest.raises(errors.ReadOnlyState, match=r"the call changed (TEMPLATE|seen), which is outside the state"):
        shop.change()
    assert shop.items == [] and sys.modules["scanned_shop"].TEMPLATE == {"tags": []}


def test_an_attribute_of_the_class_cannot_be_assigned_in_a_call(load):
    with pytest.raises(errors.ReadOnlyState, match=r"Shop\.count belongs to the class"):
        load("type(self).count = 1").change()
