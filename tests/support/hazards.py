"""Method bodies that the scan must find on every Python, and harmless ones that resemble them."""

HEAD = """
import bisect, copy, dataclasses, datetime, decimal, functools, hashlib, heapq, itertools, json, logging, math, os
import pathlib, random, re, secrets, socket, time, typing, uuid
import collections, contextvars, email.utils, importlib, locale, queue, sys, threading, types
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
BOOT = time.time()
CONFIG = types.SimpleNamespace(limit=1, names=[], roles={"a", "b"}, clock=time.time)
GRANTS = {"admin": {"a", "b"}}
NEXT = itertools.count().__next__
OUTBOX = queue.Queue()
USER = contextvars.ContextVar("user")
LOCK = threading.Lock()

class Sequence:
    last = 0

    def take(self):
        self.last += 1

SEQUENCE = Sequence()

def unique(items):
    return {each for each in items}

def listed(items):
    return list(items)

def push(items):
    items.append(1)

def timed(clock=time.time):
    return clock()

@functools.singledispatch
def dispatch(value):
    pass

dispatch.register(int, lambda value: time.time())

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
    KINDS = frozenset("ab")
    types = raftplug.Types(User)
    source = staticmethod(time.time)

    def __init__(self):
        self.items, self.order = [], None

    def _names(self):
        return set(self.items)

    @property
    def names(self):
        return self._names()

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

# Keyed by a part of the advice.
HAZARDS = {
    "logged.now": [
        "time.time()",
        "clock.time_ns()",
        "now()",
        "dt.now()",
        "datetime.datetime.utcnow()",
        "self.today",
        "datetime.date.today()",
        "stamp()",
        "self._stamp()",
        "self.source()",
        "HANDLERS['a']()",
        "STAMP()",
        "t = time\nt.time()",
        "getattr(time, 'time')()",
        "import time as t\nt.time()",
        "order.age()",
        "Ticket()",
        "from time import monotonic\nmonotonic()",
        "[time.time() for _ in seen]",
        "time.strftime('%Y')",
        "logged.call_later(1, self._stamp)",
        "self.report()",
        "self.items.append(STARTED)",
        "f, g = time.time, 1; self.order = f()",
        "kind = dt; self.order = (order, kind.now())",
        "self.order = order or dt.now(datetime.UTC)",
        "self.order = f'{time.time():.1f}'",
        "sorted(self.items, key=lambda each: time.time())",
        "any(time.time() for each in self.items)",
        "{each: dt.today() for each in self.items}",
        "try:\n    len(seen)\nexcept KeyError:\n    self.order = time.time()",
        "collections.defaultdict(time.time)",
        "timed()",
        "time.localtime()",
        "getattr(dt, 'now')()",
        "getattr(self, '_stamp')()",
        "__import__('time').time()",
        "importlib.import_module('time').time()",
        "CONFIG.clock()",
        "self.order = BOOT",
        "dispatch(1)",
    ],
    "logged.uuid4": [
        "uuid.uuid4().hex",
        "uuid.uuid1()",
        "Order()",
        "from uuid import uuid4\nuuid4()",
        "{uuid.uuid4() for each in self.items}",
        "email.utils.make_msgid()",
    ],
    "logged.random": [
        "random.random()",
        "choice([1])",
        "random.shuffle(self.items)",
        "secrets.token_hex()",
        "os.urandom(4)",
        "random.Random().random()",
        "random.SystemRandom()",
        "GENERATOR.random()",
        "make = random.Random; make().random()",
        "random.sample(self.items, k=0)",
        "random.Random(None).random()",
    ],
    "as an argument": [
        "open('a').read()",
        "pathlib.Path('a').read_text()",
        "os.environ['A']",
        "os.getenv('A')",
        "os.getpid()",
        "os.path.exists('a')",
        "socket.gethostname()",
        "import subprocess\nsubprocess.run(['a'])",
        "pathlib.Path.home()",
        "pathlib.Path.cwd()",
        "with open('a') as file:\n    file.read()",
        "os.environ.get('A')",
        "os.listdir()",
        "import platform\nplatform.node()",
        "import tempfile\ntempfile.gettempdir()",
        "os.path.islink('a')",
        "os.path.lexists('a')",
        "import os.path\nos.getpid()",
        "os.path.abspath('a')",
        "os.path.expanduser('~')",
        "self.order = sys.argv[0]",
        "self.order = sys.platform",
        "self.order = sys.version_info[1]",
        "self.order = time.timezone",
        "sys.getsizeof(self.items)",
        "locale.getlocale()",
    ],
    "bypasses the tracking": [
        "heapq.heappush(self.items, 1)",
        "list.append(self.items, 1)",
        "dict.__setitem__(vars(self), 'a', 1)",
        "object.__setattr__(self, 'a', 1)",
        "heapq.heapify(self.items)",
    ],
    "keep the value in an attribute": [
        "global total\ntotal += 1",
        "SEEN.append(1)",
        "RATES['USD'] = 2",
        "del RATES['EUR']",
        "next(NUMBERS)",
        "seen.append(1)",
        "self.LIMITS['a'] += 1",
        "rates = RATES\nrates.update(a=1)",
        "Shop.count = 1",
        "Shop.LIMITS['b'] = 1",
        "order.__dict__['id'] = 1",
        "self.items[0].badges.append(1)",
        "rates = RATES; rates['a'] = 1",
        "seen[0:] = self.items",
        "TEMPLATE['tags'].append(1)",
        "TEMPLATE['tags'] += [1]",
        "TEMPLATE.get('tags').append(1)",
        "TEMPLATE.copy()['tags'].append(1)",
        "RATES['EUR'] += 1 if order else 2",
        "RATES['a' if order else 'b'] = 1",
        "RATES[str([each for each in self.items])] = 1",
        "CONFIG.limit = 2",
        "CONFIG.limit += 1",
        "Shop.LIMITS.update(b=1)",
        "for each in TEMPLATE['tags']:\n    SEEN.append(each)",
        "rates = RATES\nrates['a'] = order",
        "rates = RATES\nrates[order] = order",
        "self.order = (order, seen.append(1))",
        "[seen.append(each) for each in self.items]",
        "for each in self.items: seen.append(each)",
        "config = CONFIG\nconfig.limit = order",
        "rates, other = RATES, 1\nrates.clear()",
        "seen += [1]",
        "(SEEN\n    .append(1))",
        "CONFIG.names.append(1)",
        "setattr(CONFIG, 'limit', 2)",
        "bisect.insort(SEEN, 1)",
        "push(SEEN)",
        "SEQUENCE.take()",
        "NEXT()",
        "OUTBOX.put(1)",
        "USER.get(None)",
        "square.calls = 1",
    ],
    "differs between processes": [
        "hash('a')",
        "id(order)",
        "self.items = list(set(self.items))",
        "for each in {order, 1}:\n    pass",
        "list(ROLES)",
        "list(RATES.keys() - {1})",
        "','.join(set(self.items))",
        "[*set(self.items)]",
        "set(self.items).pop()",
        "names = set(self.items)\nfor each in names:\n    pass",
        "list({each for each in self.items} - {order})",
        "[b for a in self.items for b in ROLES]",
        "for each in {'a', 'b', 'c'}:\n    pass",
        "list({'a', 'b', 'c'})",
        "list({*self.items})",
        "list(frozenset(self.items))",
        "list(frozenset({'a', 'b'}))",
        "list(frozenset(each for each in self.items))",
        "list(set(each for each in self.items))",
        "names = set()\nnames.add('a')\nlist(names)",
        "names = set(self.items)\nself.order = (order, names.pop() if names else 0)",
        "names = set(self.items)\nfor each in names - ROLES:\n    pass",
        "list([] if order else set(self.items))",
        "if names := set(self.items):\n    list(names)",
        "list(set(self.items)\n    .union(seen))",
        "list(set().union(*self.items))",
        "list(ROLES.copy())",
        "list(RATES.keys() & TEMPLATE.keys())",
        "numbers = {1, 2, 3}\nnumbers.add(order)\nlist(numbers)",
        "numbers = {1}\nnumbers.add(order)\nlist(numbers)",
        "for each in {1, 2, 3} | set(self.items):\n    pass",
        "list({1, 2}.union(self.items))",
        "list({1, 2, 3, *self.items})",
        "names = set(self.items)\ntry:\n    len(seen)\nexcept KeyError:\n    list(names)",
        "names = set(self.items)\nwhile names:\n    names.pop()",
        "names = set(self.items)\n(lambda: list(names))()",
        "sorted(','.join(ROLES) for each in self.items)",
        "{tuple(ROLES) for each in self.items}",
        "self.order = [list(ROLES), {each for each in seen}]",
        "logged.random().choice(list(ROLES))",
        "sorted(self.items, key=id)",
        "sorted(self.items, key=hash)",
        "{each: 0 for each in ROLES}",
        "[each for each in set(self.items).difference(RATES)]",
        "[each for each in ROLES]",
        "list(each for each in ROLES)",
        "tuple(each for each in set(self.items))",
        "','.join(each for each in ROLES)",
        "next(each for each in ROLES if each != order)",
        "dict((each, 0) for each in ROLES)",
        "[each for each in {'a', 'b', 'c'}]",
        "names = set(self.items)\n[[b for b in names] for a in seen]",
        "list({each for each in self.items})",
        "for each in {each for each in self.items}:\n    pass",
        "names = {each for each in self.items if each}\nself.items = list(names)",
        "names = {each for each in self.items}\nself.items = [each for each in names]",
        "','.join({str(each) for each in self.items})",
        "{each for each in 'ab'}.pop()",
        "next(iter({each for each in 'ab'}))",
        "list({each for each in self.items}.union(seen))",
        "list({(order, b) for a in self.items for b in a})",
        "names = {each for each in self.items}\nself.order = order, [each for each in names if each != order]",
        "with LOCK:\n    self.order = {each: 0 for each in {name for name in self.items}}",
        "sorted([[b for b in ROLES] for a in self.items])",
        "def each():\n    yield from ROLES\nlist(each())",
        "names = set()\nnames |= ROLES\nlist(names)",
        "list(order or ROLES or [])",
        "list(order or self.items or set(self.items) or self.items or [])",
        "self.items.extend(list([] if order else ROLES if self.items else ()) + [1, order])",
        "names, other = set(self.items), 1\nlist(names)",
        "names = set(self.items) if order else []\nlist(names)",
        "list((set(self.items) | ROLES) - {order})",
        "list(set.union(set(), self.items))",
        "list(copy.copy(ROLES))",
        "a, b = ROLES",
        "a, *b = ROLES",
        "names = []\nnames.extend(ROLES)",
        "names = []\nnames += set(self.items)",
        "sorted(list(ROLES)[:1])",
        "sorted(enumerate(ROLES))",
        "dict(zip(ROLES, self.items))",
        "list(map(str, ROLES))",
        "list(filter(None, ROLES))",
        "list(enumerate(ROLES, 1))",
        "list(enumerate(ROLES, start=1))",
        "dict.fromkeys(ROLES, 0)",
        "collections.deque(ROLES)",
        "list(itertools.islice(ROLES, 1))",
        "list(itertools.chain(ROLES, self.items))",
        "self.order = str(ROLES)",
        "self.order = f'{ROLES}'",
        "self.order = f'roles: {ROLES!r}'",
        "os.path.join(*ROLES)",
        "max(ROLES, key=self.items.count)",
        "sorted(ROLES, key=len)",
        "list(unique(self.items))",
        "list(self._names())",
        "list(self.names)",
        "listed(set(self.items))",
        "list(self.KINDS)",
        "list(CONFIG.roles)",
        "list(GRANTS['admin'])",
        "object.__repr__(self)",
    ],
    "name a time zone": [
        "dt.fromtimestamp(1)",
        "logged.now().astimezone()",
        "datetime.date.fromtimestamp(1)",
        "(logged.now()\n    .astimezone())",
        "at = logged.now()\nself.order = (order, at.astimezone())",
        "dt.fromtimestamp(timestamp=1)",
        "dt.fromtimestamp(1, tz=None)",
        "logged.now().astimezone(None)",
    ],
    "localcontext": [
        "decimal.getcontext().prec = 3",
    ],
    "one call at a time": [
        "threading.current_thread()",
        "threading.get_ident()",
    ],
}
HARMLESS = [
    "LOG.info('changed')",
    "print('a')",
    "took()",
    "square(3)",
    "Money(1)",
    "order and order.id",
    "math.sqrt(2)",
    "dt.fromisoformat('2030-01-01')",
    "datetime.timedelta(1)",
    "uuid.UUID(int=1)",
    "uuid.uuid5(uuid.NAMESPACE_DNS, 'a')",
    "random.Random(7).random()",
    "logged.random().choice([1])",
    "logged.now()",
    "logged.uuid4()",
    "time.sleep(0)",
    "hashlib.sha256(b'a').hexdigest()",
    "json.dumps([1])",
    "re.match('a', 'a')",
    "os.path.join('a', 'b')",
    "bisect.insort(self.items, 1)",
    "heapq.nsmallest(1, self.items)",
    "raftplug.heaps.heappush(self.items, 1)",
    "self.items.append(RATES['EUR'])",
    "RATES.get('a')",
    "rates = dict(RATES)\nrates['a'] = 1",
    "copy.deepcopy(RATES)",
    "self.items = sorted(set(self.items))",
    "len(list(set(self.items)))",
    "1 in {1, 2}",
    "self.LIMITS['a']",
    "time = 1\nid = time + 1\nopen = id",
    "self.time = 1",
    "pathlib.PurePosixPath('a').name",
    "self.items[0:] = SEEN",
    "count = 0\ndef add():\n    nonlocal count\n    count += 1\nadd()",
    "self.__dict__.update(a=1)",
    "copy.copy(self.items)[0:] = []",
    "Row(a=1), Sized",
    "sorted(each for each in ROLES)",
    "{each for each in ROLES}",
    "any(each for each in ROLES)",
    "self.items = set(ROLES) | ROLES",
    "list({1, 2} and [3])",
    "dt.fromtimestamp(1, datetime.UTC)",
    "'a' in ROLES",
    "try:\n    pass\nexcept (OSError, socket.timeout):\n    pass",
    "import sys\nsys.stderr.write('')",
    "sorted({each for each in self.items})",
    "sorted([each for each in ROLES])",
    "sorted([b for a in self.items for b in ROLES])",
    "sorted(b for a in self.items for b in ROLES)",
    "{b for a in self.items for b in ROLES}",
    "{\n    each\n    for each in ROLES\n    if each\n}",
    "set(each for each in ROLES)",
    "frozenset(each for each in ROLES)",
    "all(each for each in ROLES)",
    "sum(len(each) for each in ROLES)",
    "max((each for each in ROLES), default=0)",
    "len({each for each in self.items})",
    "sorted(map(str, ROLES))",
    "sorted(ROLES, reverse=True)",
    "sorted(ROLES, key=lambda each: (len(each), each))",
    "names = {each for each in self.items}\n[each for each in self.items if each in names]",
    "names = set(self.items)\nnames = sorted(names)\nlist(names)",
    "names = set(self.items)\n[list(names) for names in self.items]",
    "names, other = [], set()\nlist(names)",
    "names = set()\nnames.update(ROLES)",
    "(only,) = {order}",
    "self.items = {each for each in self.items}",
    "self.order = dict(roles=set(self.items))",
    "self.order = f'{len(ROLES)} {sorted(ROLES)}'",
    "self.order = str(ROLES <= set(self.items))",
    "self.order = str(ROLES.issubset(self.items))",
    "self.order = str(len(ROLES) - 1)",
    "list(dict.fromkeys(self.items))",
    "list(RATES.keys()), list(RATES | {})",
    "for each in {1, 2, 3}:\n    pass",
    "[each for each in {1, 2, 3}]",
    "sorted(unique(self.items))",
    "listed(sorted(ROLES))",
    "order in self.KINDS, order in GRANTS['admin']",
    "push(self.items), push(list(SEEN))",
    "(SEEN + [1]).append(2)",
    "rates = RATES.copy()\nrates['a'] = order",
    "rates = {}\nrates['a'] = seen",
    "rates = {}; rates['a'] = RATES['EUR']",
    "limit = CONFIG.limit\nlimit += 1",
    "Sequence().take()",
    "setattr(self, 'order', CONFIG.limit)",
    "os.path.normpath('a'), os.path.basename('a'), os.path.splitext('a')",
    "import os.path\nos.path.join('a')",
    "dt.fromtimestamp(1, tz=datetime.UTC)",
    "logged.now().astimezone(tz=datetime.UTC)",
    "random.Random(x=1).random()",
    "self.order = sys.maxsize",
    "with LOCK:\n    pass",
    "with decimal.localcontext() as context:\n    context.prec = 3",
    "dataclasses.replace(Money(1), cents=2)",
    "match order:\n    case {'a': a} | [a, *_] | Money(a):\n        pass\n    case None:\n        pass",
    "LOG.info('roles: %s', ROLES)",
    "self.items.extend(ROLES)",
    "self.items += set(self.items)",
]
