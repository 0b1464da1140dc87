"""`logged.serial` increases with each call, timer and migration, also within one entry."""

import pytest

import raftplug
from raftplug import logged
from raftplug.classes import calls
from support.carts import Driven


class Book(raftplug.Replicated):
    def __init__(self):
        self.serials = []

    @raftplug.replicated
    def post(self, divisor=1):
        self.serials.append(logged.serial())
        return logged.serial() // divisor

    @raftplug.replicated
    def later(self, count):
        for _ in range(count):
            logged.call_later(1, self.post)

    def get(self):
        return self.serials


class Book2(Book):
    version = 2

    def migrate(self, old):
        self.serials.append(logged.serial())


def posts(*keys, last=1):
    return {calls.ATOMICALLY: [{"key": key, "call": ["post", last if key == "z" else 1]} for key in keys]}


@pytest.mark.parametrize("is_keyed", [False, True])
def test_serials_increase_through_timers_snapshots_migrations_and_restores(tmp_path, is_keyed):
    node = Driven(Book, tmp_path if is_keyed else None)
    node.call("a", "later", 20)
    node.sleep(1)
    node.restart(Book2)
    given = [node.call("a", "post")]
    node.upgrade()
    given.append(node.call("a", "post"))
    node.at.epoch = 10**15
    given.append(node.call("a", "post"))
    serials = node.read("a", "get")
    assert serials == sorted({*serials, *given}) and len(serials) == 24 and serials[-1] == node.at.serial
    assert node.machine.ledger.plain() is None


def test_each_call_of_a_transaction_gets_a_new_serial_and_a_failed_transaction_uses_none(tmp_path):
    node = Driven(Book, tmp_path)
    assert [node.apply(posts("a", "b", "a")), node.call("c", "post")] == [[1, 2, 3], 4]
    before = node.machine.digest(), node.machine.ledger.plain()
    assert node.outcome("apply", posts("a", "b", "z", last=0))[0] == "ZeroDivisionError"
    assert (node.machine.digest(), node.machine.ledger.plain()) == before


def test_under_protocol_3_all_timers_of_an_entry_get_the_same_serial():
    node = Driven(Book, logs_schemas=False)
    node.machine.effects_for(True, 3)
    node.call("", "later", 2)
    node.sleep(1)
    assert node.read("", "get") == [2, 2] and node.machine.ledger.plain() is None


def test_error_for_logged_serial_in_init_suggests_call_later_and_the_advice_works():
    class Early(Book):
        def __init__(self):
            self.serials = [logged.serial()]

    class Late(Book):
        def __init__(self):
            super().__init__()
            logged.call_later(0, self.post)

    with pytest.raises(raftplug.errors.InvalidArgument, match=r"call_later\(0, "):
        Early()
    with pytest.raises(raftplug.errors.UnsafeCode, match=r"__init__ has no time.*call_later\(0, "):
        type("Unsafe", (Book,), {"__init__": lambda self: setattr(self, "serials", [id(self)]), "__module__": __name__})
    (node := Driven(Late)).sleep(0.001)
    assert node.read("", "get") == [1]
