"""Reporting a failure never formats an object graph that would overflow the stack or take forever.

`School` builds 30 students and 12 courses that list each other.  The `repr` of any one of them has no practical end.
"""

import logging
import reprlib
from collections import deque, namedtuple
from dataclasses import dataclass, field
from types import SimpleNamespace

import attrs
import pydantic
import pytest

import raftplug
from raftplug.errors import MachineFailed, QueryFailed, TransitionFailed
from raftplug.inspection.foreign import MOST, described, message_of, short_or_type, trace_of
from raftplug.replica.apply.guard import MachineGuard
from raftplug.testing import VirtualCluster

TOO_MANY = "its text cannot be made: it would show too many linked objects"


@dataclass(eq=False)
class Linked:
    links: list = field(default_factory=list)


@attrs.define(eq=False)
class LinkedAttrs:
    links: list = attrs.Factory(list)


class LinkedModel(pydantic.BaseModel):
    links: list = []


@dataclass(eq=False)
class Hidden:
    links: list = field(default_factory=list, repr=False)


@attrs.define(eq=False)
class HiddenAttrs:
    links: list = attrs.field(factory=list, repr=False)


@dataclass(eq=False)
class Named(Linked):
    def __repr__(self):
        return "<a course>"


@dataclass(eq=False)
class Decorated(Linked):
    @reprlib.recursive_repr()
    def __repr__(self):
        return "<a course>"


class Roster(list):
    def __repr__(self):
        return "<a roster>"


class Printable(Linked):
    def __str__(self):
        return "a course"


class Conflict(Exception):
    pass


class Polite(Exception):
    def __str__(self):
        return "a conflict"


Pair = namedtuple("Pair", "left right")


def dense(kind=Linked):
    students, courses = [kind() for _ in range(30)], [kind() for _ in range(12)]
    for student in students:
        student.links.extend(courses)
    for course in courses:
        course.links.extend(students)
    return courses[0]


def chain(length):
    head = Linked()
    for _ in range(length):
        head = Linked([head])
    return head


class School(raftplug.Replicated):
    def __init__(self):
        self.course, self.head = dense(), chain(600)

    @raftplug.replicated
    def refuse(self, name: str) -> None:
        raise Conflict(getattr(self, name))

    @raftplug.replicated
    def grade(self) -> None:
        {}[self.course]  # A bug, whose traceback is logged.

    def look(self) -> None:
        raise Conflict(self.course)


def test_exception_that_holds_a_linked_object_fails_only_its_call(caplog):
    with VirtualCluster(School) as cluster:
        school = raftplug.proxy(School, cluster.client)
        for name in ("head", "course"):
            with pytest.raises(TransitionFailed, match="its text cannot be made") as caught:
                school.refuse(name)
            assert caught.value.kind == "Conflict"
        with pytest.raises(QueryFailed, match=TOO_MANY):
            school.look()
        with pytest.raises(TransitionFailed, match=TOO_MANY):
            school.grade()
        assert not any(node.failure for node in cluster.nodes.values())
    (record,) = [each for each in caplog.records if each.levelno == logging.ERROR]
    assert "{}[self.course]" in record.exc_text and record.exc_info is None


EXCESSIVE = {
    "a dataclass": lambda: ValueError(dense()),
    "attrs": lambda: ValueError(dense(LinkedAttrs)),
    "pydantic": lambda: ValueError(dense(LinkedModel)),
    "a namespace": lambda: ValueError(dense(lambda: SimpleNamespace(links=[]))),
    "a second argument": lambda: ValueError("full", dense(Printable)),
    "the repr of a key": lambda: KeyError(dense(Printable)),
    "containers": lambda: ValueError({"a": deque([Pair(1, {frozenset([dense()])})])}),
    "a dict's key": lambda: ValueError({dense(): 1}),
    "another exception": lambda: ValueError(Conflict(dense())),
    "an exception in a list": lambda: ValueError([Polite(dense())]),
    "a long chain": lambda: ValueError(chain(5000)),
}
ORDINARY = {
    "no argument": ValueError,
    "a short chain": lambda: ValueError(chain(50)),
    "a cycle": lambda: ValueError((each := Linked()).links.append(each) or each),
    "many objects that share one": lambda: ValueError([Linked([shared]) for shared in [Linked()] * 15_000]),
    "one object repeated": lambda: ValueError([Linked()] * 5_000),
    "a field without repr": lambda: ValueError(dense(Hidden), dense(HiddenAttrs)),
    "a handwritten repr": lambda: ValueError(dense(Named), dense(Decorated), Roster([dense()])),
    "a handwritten str": lambda: ValueError(dense(Printable)),
    "an exception with a handwritten str": lambda: Polite(dense()),
}


@pytest.mark.parametrize("name", EXCESSIVE)
def test_message_of_an_excessive_object_graph_is_a_placeholder(name):
    assert message_of(EXCESSIVE[name]()) == TOO_MANY


@pytest.mark.parametrize("name", ORDINARY)
def test_message_of_an_ordinary_value_is_its_str(name):
    error = ORDINARY[name]()
    assert message_of(error) == str(error)[:MOST]


def test_log_and_error_texts_do_not_format_an_excessive_object_graph():
    error = ValueError("no")
    error.__context__ = Conflict(dense())
    assert trace_of(error).endswith("ValueError: no")
    assert described(error.__context__) == f"Conflict: {TOO_MANY}"
    assert short_or_type(Linked()) == "Linked(links=[])"
    with pytest.raises(MachineFailed, match="due of object returned <Linked>"):
        MachineGuard("g", object()).whole_deadline(dense())
