"""Tests for the flow control that `FlowControl` applies to outgoing items."""

from types import SimpleNamespace

from raftplug.base.constants import REQUEST
from raftplug.wire.flow_control import FlowControl
from raftplug.wire.window import LEAST_BYTES


def test_pace_sends_as_many_small_requests_as_fit_the_initial_window():
    flow_control = FlowControl(SimpleNamespace(paced=set()), 1, 500_000, lambda: 0, lambda _: 2, lambda *_: None)
    sent = flow_control.pace("n1", [(0, REQUEST, bytes(64))] * 1000)
    assert sum(kind == REQUEST for _, kind, _ in sent) == LEAST_BYTES // 64
