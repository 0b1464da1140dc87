"""A full outbox drains once its workers run, even if their calls emit further messages."""

from contextlib import suppress

import pytest

import raftplug
from raftplug import errors, logged
from raftplug.classes import calls
from raftplug.testing import VirtualCluster
from support.carts import Driven

LIMIT = 8_000


class Relay(raftplug.Replicated):
    count = 0

    @raftplug.replicated
    def send(self, hops, branches=1):
        self.count += 1
        for _ in range(branches if hops else 0):
            logged.emit([hops - 1, bytes(100)])

    def calls(self):
        return self.count


def filled(tmp_path, hops):
    relay, sent = Driven(Relay, tmp_path), 0
    relay.at.history_bytes = LIMIT
    while relay.outcome("call", "a", "send", hops) is None:
        sent += 1
    return relay, sent


def handle(relay, message, branches):
    call = ["send", raftplug.codec.decode(message[-1])[0], branches]
    if relay.outcome("apply", relay.addressed("b", {calls.ONCE: [f"{message[0]}/0", 3_600, call]})) is None:
        relay.apply({calls.ACKNOWLEDGE: message[0]})
    assert relay.machine.state_sizes()["history"] <= 2 * LIMIT


@pytest.mark.slow
@pytest.mark.parametrize(("hops", "branches"), [(2, 1), (12, 1), (3, 3), (2, 20)])
@pytest.mark.parametrize("workers", [1, 50])
def test_full_outbox_drains_within_twice_its_limit_when_handlers_emit_more_messages(tmp_path, hops, branches, workers):
    relay, sent = filled(tmp_path, hops)
    for _ in range(5_000):
        messages = [each for _ in range(workers) if (each := relay.apply({calls.RECEIVE: 1}))]
        for message in messages:
            handle(relay, message, branches)
        relay.sleep(1)
        if not relay.machine.ledger.backlog.messages:
            break
    assert relay.read("b", "calls") == sent * sum(branches**each for each in range(hops))


def test_call_may_exceed_the_quota_if_its_idempotency_key_is_the_id_of_a_received_message(tmp_path):
    relay, _ = filled(tmp_path, 2)
    message, relay.at.max_state_bytes = relay.apply({calls.RECEIVE: 1}), 1
    assert relay.outcome("apply", relay.addressed("a", {calls.ONCE: ["k", 9, ["send", 0]]}))[0] == "QuotaExceeded"
    request = relay.addressed("b", {calls.ONCE: [message[0], 9, ["send", 1, 2]]})
    relay.machine.effects_for(True, 3)
    assert relay.outcome("apply", request)[0] == "QuotaExceeded"
    relay.machine.effects_for(True)
    assert (relay.apply(request), relay.at.max_state_bytes) == (None, 1)
    assert relay.outcome("call", "a", "send", 1)[0] == "QuotaExceeded"


@pytest.mark.slow
def test_worker_holding_a_message_may_exceed_the_outbox_limit_without_an_idempotency_key():
    with VirtualCluster(Relay, settings=raftplug.Settings(history_bytes=65_536)) as cluster:
        relay = raftplug.proxy(Relay, cluster.client)
        outbox = raftplug.outbox(relay)
        for branches in 100, 10, 1:
            with suppress(errors.QuotaExceeded):
                while True:
                    relay.send(2, branches)
        message = outbox.receive(1)
        relay.send(1, 5)
        outbox.ack(message)
        with pytest.raises(errors.QuotaExceeded):
            relay.send(1)
