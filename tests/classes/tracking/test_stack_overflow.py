"""A failed call is rolled back completely, even if it has caught a `RecursionError` from inside a stored value.

Each operation runs with 0, 1, 2, … free stack frames until it succeeds, so the error comes at each of its steps.
"""

import gc
from collections import Counter, OrderedDict, defaultdict, deque
from dataclasses import dataclass
from types import FunctionType
from uuid import UUID

import pytest

import raftplug
from raftplug import heaps, logged
from raftplug.classes.tracking import containers
from raftplug.machine.adapters import driven
from support.plain_classes import Item, Model, Slotted, snapshot_of


@dataclass(frozen=True, order=True)
class Key:
    id: UUID


# Hashing and comparing these keys takes 0, 1 and 2 Python frames.  A frozenset in a key is sorted when it is stored.
KEYS = {
    "int": int,
    "UUID": lambda number: UUID(int=number),
    "dataclass": lambda number: Key(UUID(int=number)),
    "frozenset": lambda number: (number, frozenset({UUID(int=number)})),
}
# `x` is the stored value.  It has the key `old`, and lacks the key `new`.
MAPPING = ["x[new] = 7", "x[old] = 7", "del x[old]", "x.pop(old)", "x.popitem()", "x.setdefault(new, 7)", "x.clear()"]
MAPPING += ["x.update({old: 7, new: 8})", "x |= {old: 7, new: 8}"]
SEQUENCE = ["x.append(new)", "x.extend([new, old])", "x += [new]", "x *= 2", "x.insert(1, new)", "x[1] = new"]
SEQUENCE += ["del x[1]", "x.pop()", "x.remove(old)", "x.reverse()", "x.clear()"]
DEQUE = [*SEQUENCE, "x.appendleft(new)", "x.extendleft([new, old])", "x.popleft()", "x.rotate(1)", "x.rotate(-1)"]
LIST = [*SEQUENCE, "x[1:3] = [new]", "x[::-1] = x", "del x[1:]", "del x[::2]", "x.pop(1)", "x.sort(reverse=True)"]
LIST += ["heaps.heappush(x, new)", "heaps.heappop(x)"]
SET = ["x.add(new)", "x.add(old)", "x.remove(old)", "x.discard(old)", "x.pop()", "x.clear()", "x.update([new, old])"]
SET += ["x |= {new}", "x -= {old}", "x &= {old}", "x ^= {new, old}"]
ORDERED = [*MAPPING, "x.popitem(last=False)", "x.move_to_end(old)", "x.move_to_end(old, last=False)"]
OPERATIONS = {
    "set": (set, SET),
    "deque": (deque, DEQUE),
    "full deque": (lambda keys: deque(keys, len(keys)), [each for each in DEQUE if "insert" not in each]),
    "list": (list, LIST),
    "dict": (dict.fromkeys, MAPPING),
    "OrderedDict": (OrderedDict.fromkeys, ORDERED),
    "defaultdict": (lambda keys: defaultdict(list, dict.fromkeys(keys)), [*MAPPING, "x[new].append(1)"]),
    "Counter": (Counter, [*MAPPING, "x[new] += 1", "x.subtract([old, new])", "x -= Counter([old])"]),
    "dataclass": (lambda keys: Item("a", keys), ["x.parts = [new]", "x.other = new", "del x.name"]),
    "slots": (lambda keys: Slotted(), ["x.parts = [new]", "del x.count"]),
    "model": (lambda keys: Model(), ["x.parts = [new]", "x.other = new", "x._note = 'a'"]),
    "attributes": (list, ["self.x = new", "self.other = new", "del self.x"]),
    "timers": (list, ["logged.call_later(1, self.make, old, new)", "logged.cancel(self.timer)"]),
}


def free_frames():
    try:
        return 1 + free_frames()
    except RecursionError:
        return 0


def below(frames, function, *arguments):
    return below(frames - 1, function, *arguments) if frames else function(*arguments)


class Holder(raftplug.Replicated):
    types = raftplug.Types(Key, Item, Model, Slotted)

    @raftplug.replicated
    @raftplug.unchecked
    def make(self, kind, key):
        self.x = OPERATIONS[kind][0]([KEYS[key](number) for number in range(5)])
        self.timer = logged.call_later(1, self.make, kind, key)

    @raftplug.replicated
    @raftplug.unchecked
    def fail(self, operation, key, frames):
        """Run an operation with `frames` free frames, and raise a ValueError that says whether they sufficed."""
        names = {"Counter": Counter, "heaps": heaps, "logged": logged}
        exec(f"def run(self, x, old, new): {operation}", names)  # noqa: S102
        arguments = self, self.x, KEYS[key](2), KEYS[key](9)
        outcome = "done"
        try:
            below(free_frames() - frames, names["run"], *arguments)
        except RecursionError:
            outcome = "overflow"
        raise ValueError(outcome)


def forget_specializations():
    """Make the containers' methods cold again.  CPython omits some stack checks in code that has run a few times."""
    for kind in vars(containers).values():
        if isinstance(kind, type) and kind.__module__ == containers.__name__:
            for member in vars(kind).values():
                if type(member) is FunctionType:
                    member.__code__ = member.__code__.replace()


def observed(holder):
    """Return the state, including the built-in set that `in` and `len` use, which a snapshot does not show."""
    x = holder.x
    members = [list(x), sorted(set.__iter__(x))] if isinstance(x, set) else None
    return snapshot_of(holder), driven(holder).digest(), members


@pytest.fixture
def no_collections():
    """A garbage collection near the limit would overflow the stack in the finalizers of other tests' objects."""
    gc.disable()
    yield
    gc.enable()


@pytest.mark.usefixtures("no_collections")
@pytest.mark.parametrize("kind", OPERATIONS)
@pytest.mark.parametrize("key", ["UUID", *(pytest.param(key, marks=pytest.mark.slow) for key in KEYS if key != "UUID")])
@pytest.mark.parametrize("is_cold", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_call_that_catches_a_recursion_error_at_any_depth_and_then_raises_changes_nothing(kind, key, is_cold):
    holder = Holder()
    holder.make(kind, key)
    before = observed(holder)
    for operation in OPERATIONS[kind][1]:
        for frames in range(100):
            if is_cold:
                forget_specializations()
            with pytest.raises(ValueError, match=r"^(done|overflow)$") as raised:
                holder.fail(operation, key, frames)
            assert observed(holder) == before, f"{operation} with {frames} free frames"
            if str(raised.value) == "done":
                break
        assert 0 < frames < 99, operation
