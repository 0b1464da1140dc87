"""Generates random Python statements, and runs them on a tracked state and on an untracked one."""

import bisect
import copy
import dataclasses
import heapq
import json
from collections import Counter, OrderedDict, defaultdict, deque
from datetime import UTC, date, datetime, timedelta
from uuid import UUID
from zoneinfo import ZoneInfo

import raftplug
from raftplug import heaps, logged
from raftplug.machine.adapters import driven
from support import plain_classes
from support.plain_classes import CLASSES, Item, Model, Slotted, graph, restored, snapshot_of

NAMES = {
    **vars(plain_classes),
    **{each.__name__: each for each in (Counter, OrderedDict, UUID, date, datetime, timedelta, ZoneInfo)},
    **{each.__name__.rpartition(".")[2]: each for each in (bisect, copy, dataclasses, heapq, heaps, json, logged)},
    "UTC": UTC,
}
KEYS = ["0", "1", "2", "50", "99", "'a'", "'b'", "(1, 'a')", "Color.RED", "Point(1)", "Decimal('1.5')", "1 << 70"]
INDEXES = ["0", "1", "-1", "2", "-3", "9"]
VALUES = [
    *KEYS,
    *("None", "2.5", "b'x'", "[]", "[1, [2]]", "{}", "{'a': [1]}", "{1, 2}", "frozenset('ab')", "([], 1)"),
    *("Item('tea')", "Slotted()", "Point(1, [])", "Pair([], {})", "Model()", "Plain([])", "Right.READ | Right.WRITE"),
    *("deque([1], 2)", "Counter('aab')", "defaultdict(list)", "OrderedDict(a=1)", "UUID(int=7)", "timedelta(1, 2, 3)"),
    *("date(2030, 1, 2)", "datetime(2030, 10, 27, 2, 30, fold=1, tzinfo=ZoneInfo('Europe/Berlin'))"),
    *("s.items", "s.table", "s.item", "s.model", "s.value", "local", "local"),
]
MAPPING = [
    *("@[KEY] = VALUE", "del @[KEY]", "r = @.pop(KEY)", "r = @.pop(KEY, 5)", "r = @.popitem()", "@.clear()"),
    *("r = @.setdefault(KEY, VALUE)", "@.update({KEY: VALUE}, z=1)", "@ |= {KEY: VALUE}", "r = @.get(KEY)"),
    *("@.update((each, len(@)) for each in [KEY, KEY, KEY])", "@ |= ([each, each in @] for each in [KEY, KEY])"),
    *("@[KEY] = @.pop(KEY)", "r = list(@)", "s.value = @.copy()", "s.value = @ | {KEY: 1}", "s.value = copy.copy(@)"),
]
SEQUENCE = [
    *("@.append(VALUE)", "@.extend([VALUE, VALUE])", "@.insert(INDEX, VALUE)", "@[INDEX] = VALUE", "del @[INDEX]"),
    *("r = @.pop()", "@.remove(KEY)", "@.reverse()", "@.clear()", "@ += [VALUE]", "@ *= 2", "r = @[INDEX]"),
    *("s.value = @.copy()", "r = len(@)", "@[INDEX].append(VALUE)", "@.extend(@)"),
    *("@.extend(each for each in [KEY, KEY, KEY] if each not in @)", "@ += map(lambda _: len(@), 'ab')"),
]
RECORD = ["@.parts = [VALUE]", "@.parts.append(VALUE)", "@.parts += [VALUE]", "s.value = copy.copy(@)", "r = @.parts"]
STATEMENTS = [
    *(each.replace("@", name) for each in MAPPING for name in ("s.table", "s.large", "s.ordered", "s.groups")),
    *(each.replace("@", name) for each in SEQUENCE for name in ("s.items", "s.recent", "s.queue")),
    *(each.replace("@", name) for each in RECORD for name in ("s.item", "s.slotted", "s.plain")),
    *("s.items[INDEX:INDEX] = [VALUE]", "del s.items[INDEX:]", "del s.items[::2]", "s.items[::-1] = s.items"),
    *("r = s.items.pop(INDEX)", "s.items.sort(key=lambda each: each.__class__.__name__)", "s.items = s.items[1:]"),
    *("s.recent.appendleft(VALUE)", "s.recent.extendleft([1, 2])", "r = s.queue.popleft()", "s.queue.rotate(INDEX)"),
    *("s.recent.rotate(INDEX)", "s.ordered.move_to_end(KEY)", "s.ordered.move_to_end(KEY, last=False)"),
    *("r = s.ordered.popitem(last=False)", "s.groups[KEY].append(VALUE)", "s.nested[KEY][KEY] += 1"),
    *("s.counts[KEY] += 1", "s.counts.update([KEY, KEY])", "s.counts.subtract([KEY])", "del s.counts[KEY]"),
    *("s.counts += Counter([KEY])", "s.counts -= Counter([KEY])", "s.counts |= Counter('bb')", "s.counts.clear()"),
    *("s.counts &= Counter('aab')", "r = s.counts.most_common(2)", "s.value = s.counts + s.counts"),
    *("s.tags.add(KEY)", "s.tags.discard(KEY)", "s.tags.remove(KEY)", "s.tags |= {KEY}", "s.tags -= {KEY}"),
    *("s.tags &= {KEY, 1, 'a'}", "s.tags ^= {KEY, 1}", "s.tags.update([KEY], 'xy')", "s.tags.clear()", "s.tags |= [1]"),
    *("s.value = s.tags | {KEY}", "r = KEY in s.tags", "s.value = s.tags.copy()", "r = s.tags <= {1, 'a', 2}"),
    *("s.tags.update(len(s.tags) for _ in 'ab')", "s.counts.update(s.counts[KEY] for _ in 'ab')"),
    *(
        "s.tags.difference_update(each for each in [KEY, 1, 'a'] if len(s.tags) > 1)",
        "s.tags.add(Team(frozenset('xyz')))",
    ),
    *("s.hooked = VALUE", "s.doubled = INDEX", "del s.hooked", "s.table[Team(frozenset('xyz'))] = VALUE"),
    *("vars(s.model)['count'] = INDEX", "s.model.__dict__.update(count=INDEX, parts=[VALUE])"),
    *("heaps.heappush(s.heap, INDEX)", "r = heaps.heappop(s.heap)", "bisect.insort(s.sorted, INDEX)"),
    *("s.model.count = INDEX", "s.model.count = 'x'", "s.model.other = VALUE", "s.model._note = 'a'"),
    *(
        "s.model.parts.append(VALUE)",
        "s.value = s.model.model_copy()",
        "r = s.model == Model()",
        "s.slotted.count += 1",
    ),
    *("s.value = dataclasses.replace(s.item, name='x')", "r = s.item == Item('a')", "s.item.extra = VALUE"),
    *("s.value = VALUE", "s.other = VALUE", "del s.other", "local = []", "local.append(VALUE)", "local = s.items"),
    *("s.value = copy.deepcopy(s.table)", "r = json.dumps(s.sorted)", "r = isinstance(s.table, dict)"),
]


@dataclasses.dataclass(frozen=True)
class Team:
    members: frozenset

    def __repr__(self):
        return f"Team({sorted(self.members)})"


NAMES["Team"] = Team


class Doubled:
    """A descriptor that validates, and stores under another name."""

    def __get__(self, instance, owner=None):
        return self if instance is None else instance.twice

    def __set__(self, instance, value):
        if value < 0:
            raise ArithmeticError
        instance.twice = 2 * value


class Hooks:
    """Assigns in the ways that bypass `Replicated.__setattr__`."""

    doubled = Doubled()

    def __setattr__(self, name, value):
        if name == "hooked":
            object.__setattr__(self, name, [value])
        else:
            super().__setattr__(name, value)


def initialize(s):
    s.table, s.large, s.ordered = {"a": 1, 1: [], 2: 3}, dict.fromkeys(range(100)), OrderedDict(a=1, b=2)
    s.groups, s.nested, s.counts = defaultdict(list), defaultdict(lambda: defaultdict(int)), Counter("aab")
    s.items, s.recent, s.queue, s.heap, s.sorted = [1, [], "a"], deque([1, 2], 3), deque([[], 1, 2]), [], []
    s.tags, s.value = {1, "a"}, None
    s.item, s.slotted, s.model, s.plain = Item("a"), Slotted(), Model(), plain_classes.Plain([])


def execute(s, code):
    names = {**NAMES, "s": s, "local": [], "r": None}
    exec(code, names)  # noqa: S102
    return repr(graph(names["r"]))


class Tracked(raftplug.Replicated):
    types = raftplug.Types(*CLASSES, Team)
    __init__ = initialize

    @raftplug.replicated
    @raftplug.unchecked
    def run(self, code):
        return execute(self, code)


class TrackedWithHooks(Hooks, Tracked):
    pass


class Untracked:
    __init__ = initialize
    run = execute


class UntrackedWithHooks(Hooks, Untracked):
    pass


def state(subject):
    return graph(dict(vars(subject)))


def statement(random):
    text = random.choice(STATEMENTS)
    for word, choices in (("VALUE", VALUES), ("KEY", KEYS), ("INDEX", INDEXES)):
        while word in text:
            text = text.replace(word, random.choice(choices), 1)
    return text


def outcome(subject, code):
    try:
        return subject.run(code)
    except Exception as error:
        return type(error)


def played(codes, snapshot=None):
    """Run the statements on a replica.  Return what is observable after each call, and the last snapshot."""
    subject = Tracked() if snapshot is None else restored(Tracked, snapshot)
    machine = driven(subject)
    shown = [(outcome(subject, code), state(subject), machine.take_effects(), machine.take_changes()) for code in codes]
    return [repr(each) for each in shown], snapshot_of(subject)
