"""Tests for how long a `WorkQueue` tube exists, and for which tubes receive a published message."""

import pytest
import queue_machines
from queue_machines import S

queue = queue_machines.queue


def test_an_empty_tube_lives_while_it_is_the_default_or_pinned_or_bound(queue):
    queue("pin", lease=1, add=["pinned", "pinned", "shared"])
    queue("pin", lease=2, add=["shared"], drop=["pinned"])
    for pattern in "pq":
        queue.bind("bound", pattern)
    assert queue.tube("total", "pinned") == queue.tube("total", "bound") == 0
    names = ["default", "pinned", "shared", "bound", "unused"]
    for name in names:
        queue("delete", id=queue.put(name))
    assert queue.ask("names") == names[:4]
    queue("pin", lease=1, drop=["pinned", "shared"])
    for _ in range(2):
        queue("unbind", tube="bound", exchange="x", kind="fanout", pattern="p")
    assert queue.ask("names") == ["default", "shared", "bound"] and queue.publish() == 1
    queue("purge", tube="bound", count=1)
    for _ in range(2):
        queue("unbind_all", tube="bound")
    assert [each["tube"] for each in queue.ask("tubes")] == ["default", "shared"]


def test_tube_with_only_a_waiter_exists_until_the_waiter_cancels(queue):
    queue.reserve(1, wait=True)
    assert (queue.tube("waiting"), queue.tube("oldest"), queue.tube("until")) == (1, 0, 0)
    queue("cancel", lease=1, tickets=[1])
    assert queue.ask("tube", tube="a") is None


def test_pause_requires_an_existing_tube_and_a_zero_delay_unpauses(queue):
    queue.put()
    queue("pin", lease=1, add=["b"])
    assert [queue("pause", tube=tube, delay=S) for tube in "abc"] == [True, True, False]
    queue("pause", tube="a", delay=0)
    assert queue.reserve(1) == [1]


def test_publish_routes_by_direct_topic_and_fanout_bindings(queue):
    for tube, pattern in (("direct", "a.b"), ("topic", "a.*"), ("fanout", "other")):
        assert queue.bind(tube, pattern, tube) == 0
    assert [queue.publish(key) for key in ("a.b", "a.c", "b")] == [3, 2, 1]
    assert [queue.bind(tube) for tube in ("direct", "topic", "fanout")] == [1, 2, 3]


@pytest.mark.parametrize("claim", ["bound before", "bound after", "pinned"])
def test_temporary_tube_keeps_its_jobs_after_its_lease_if_otherwise_bound_or_pinned(queue, claim):
    if claim == "bound before":
        queue.bind("a")
    queue.bind("a", lease=1)
    if claim == "bound after":
        queue.bind("a")
    if claim == "pinned":
        queue("pin", lease=2, add=["a"])
    queue.put()
    queue.elapse(100)
    assert queue.tube("ready") == 1


@pytest.mark.parametrize("again", [False, True])
def test_temporary_tube_ends_with_its_lease_even_if_redeclared_during_its_deletion(queue, again):
    queue.bind("a", lease=1)
    queue.put()
    queue("revoke", lease=1)
    if again:
        queue.bind("a", lease=2)
        queue("revoke", lease=2)
    queue.elapse(0)
    assert queue.ask("tube", tube="a") is None


def test_gauges_leave_out_temporary_tubes_and_show_no_negative_age(queue, monkeypatch):
    queue.bind("temporary", lease=1)
    queue.put("temporary")
    queue.put()
    monkeypatch.setattr("time.time", lambda: 6000)
    ages = {each.labels["tube"]: each.value for each in queue.machine.state_gauges() if "age" in each.name}
    assert ages == {"default": 0, "a": 0}
