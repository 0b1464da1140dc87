"""Tests for idempotency keys, emitted messages and failed timers, in single instances and keyed objects."""

import re
from dataclasses import make_dataclass

import pytest

import raftplug
from raftplug import errors, logged
from raftplug.classes import calls
from raftplug.gauges import read_gauges
from raftplug.offline.rehearsal.replica import groups_in
from raftplug.offline.rehearsal.steps import rehearse
from raftplug.testing import VirtualCluster, emitted
from support.carts import Cart, Driven, Empty, Line


@pytest.fixture(params=["", "alice"], ids=["single", "keyed"])
def key(request):
    return request.param


@pytest.fixture
def driven(key, tmp_path):
    return Driven(Cart, tmp_path if key else None)


@pytest.fixture
def group(key):
    with VirtualCluster(raftplug.keyed(Cart) if key else Cart) as cluster:
        source = (raftplug.objects if key else raftplug.proxy)(Cart, cluster.client)
        yield cluster, source[key] if key else source, raftplug.outbox(source, lease=20)


def restart_all(cluster):
    cluster.client.snapshot()
    for id in list(cluster.nodes):
        cluster.kill(id)
        cluster.restart(id)


def once(driven, key, *call, owner="a"):
    return driven.outcome("apply", driven.addressed(owner, {calls.ONCE: [key, 60, [*call]]}))


@pytest.mark.slow
def test_repeated_idempotency_key_returns_the_first_outcome_until_its_ttl_expires(group, key):
    cluster, cart, _ = group
    for _ in range(2):
        with pytest.raises(Empty) as caught:
            raftplug.idempotent(cart, "failed").checkout()
        assert caught.value.owner == key
        assert raftplug.idempotent(cart, "k", ttl=60).add("tea") == 1
        assert raftplug.idempotent(cart, "k").add(count=1, name="tea") == 1
        with pytest.raises(errors.IdempotencyConflict):
            raftplug.idempotent(cart, "k").add("tea", 2)
        restart_all(cluster)
    cluster.sleep(61)
    assert raftplug.idempotent(cart, "k").add("tea", 2) == 3
    assert [raftplug.idempotent(cart, None).add("tea") for _ in "12"] == [4, 5]


def test_idempotency_keys_are_scoped_per_object(tmp_path):
    carts = Driven(Cart, tmp_path)
    pairs = [("a", "bc"), ("ab", "c"), ("b", "c")]
    assert [once(carts, key, "add", "tea", at, owner=owner) for at, (owner, key) in enumerate(pairs)] == [0, 1, 2]


def test_full_quota_evicts_no_idempotency_key_and_quota_exceeded_is_not_cached(driven):
    driven.at.max_state_bytes = 2_000
    outcomes = [once(driven, str(number), "add", "tea") for number in range(40)]
    assert (outcomes[-1][0], once(driven, "0", "add", "tea")) == ("QuotaExceeded", 1)
    driven.sleep(70)
    assert driven.machine.due() is None
    assert once(driven, "39", "add", "tea") == 1 + max(each for each in outcomes if type(each) is int)


def test_idempotency_keys_are_rejected_before_the_first_seal():
    single = Driven(Cart)
    single.machine.effects_for(False)
    assert once(single, "k", "add", "tea")[0] == single.outcome("apply", {calls.RECEIVE: 1})[0] == "ValueError"
    single.call("", "checkout_in", 1)
    single.sleep(1)
    assert single.snapshot() == list(single.machine.state.capture())


@pytest.mark.slow_cases
def test_a_message_is_delivered_until_it_is_acknowledged(group, key):
    cluster, cart, outbox = group
    with pytest.raises(Empty):
        cart.checkout()
    assert outbox.receive(0) is None
    waiting = cluster.spawn(next, outbox)
    cart.add("tea", 2)
    id, first = cart.checkout(), waiting.result(1)
    assert (first.id, first.key, first.attempt, first.body) == (id, key, 1, {"tea": Line(2)})
    restart_all(cluster)
    assert (outbox.receive(5), outbox.backlog()[:2], outbox.backlog().oldest) == (None, (1, 1), first)
    second = outbox.receive(30)
    assert (second.id, second.attempt, outbox.defer(first, 0), outbox.defer(second, 0)) == (id, 2, False, True)

    async def work():
        source = (raftplug.async_objects if key else raftplug.async_proxy)(Cart, cluster.client)
        message = await anext(aiter(box := raftplug.outbox(source)))
        return message.attempt, await box.ack(message), await box.ack(id)

    assert cluster.run(work()) == (3, True, False)
    assert (outbox.receive(40), outbox.backlog()) == (None, (0, 0, 0, None))


def sender(name="Letter"):
    mail = make_dataclass(name, [])
    send = raftplug.replicated(lambda self: logged.emit(mail()))
    return type("Sender", (raftplug.Replicated,), {"send": send, "types": raftplug.Types(mail)})


@pytest.mark.slow
def test_message_of_an_unknown_class_fails_the_rehearsal_but_can_be_acknowledged(tmp_path, monkeypatch):
    monkeypatch.setattr("support.carts.Cart", sender())
    with VirtualCluster(sender("Mail")) as cluster:
        id = (proxy := raftplug.proxy(sender("Letter"), cluster.client)).send()
        cluster.client.backup(tmp_path / "backup")
        message = (outbox := raftplug.outbox(proxy)).receive(1)
        with pytest.raises(errors.InvalidTransition, match="Mail"):
            _ = message.body
        assert outbox.ack(message)
    with groups_in(tmp_path / "backup") as (backup,):
        assert id in rehearse(backup, "support.carts:Cart", {}, min).error


def test_a_full_outbox_refuses_calls_and_postpones_timers(driven):
    ids = []
    for driven.at.history_bytes in (5_000, 5_000, 500):
        driven.call("a", "add", "tea")
        ids.append(driven.outcome("call", "a", "checkout"))
    assert ids[2][0] == "QuotaExceeded"
    driven.call("a", "checkout_in", 1)
    driven.sleep(25)
    driven.restart()
    assert driven.read("a", "count", "tea") == 1
    assert [each.code for each in driven.machine.state_problems()] == ["outbox_filling"]
    assert {each.name: each.value for each in read_gauges(driven.machine.view())[0]}["outbox_messages"] == 2
    assert [driven.apply({calls.RECEIVE: 60})[0] for _ in "12"] == ids[:2]
    assert driven.apply({calls.ACKNOWLEDGE: ids[0]})
    driven.sleep(10)
    assert driven.apply({calls.RECEIVE: 60})[0] not in ids


@pytest.mark.slow
def test_failed_timer_appears_in_failed_timers_and_status_after_a_restart(group, key):
    cluster, cart, outbox = group
    cart.checkout_in(2)
    cluster.sleep(3)
    restart_all(cluster)
    (failed,) = outbox.failed_timers()
    assert (failed.key, failed.method, failed.error.partition(":")[0]) == (key, "checkout", "Empty")
    assert "timer_failed" in str(cluster.client.status())


def test_testing_emitted_returns_and_clears_the_messages_of_an_object():
    cart = Cart()
    cart.add("tea")
    cart.checkout()
    assert [emitted(cart), emitted(cart)] == [[{"tea": Line(1)}], []]


class Post(raftplug.Replicated):
    count = 0

    @raftplug.replicated
    def send(self, *sizes):
        return [logged.emit(bytes(size)) for size in sizes]

    @raftplug.replicated
    def note(self, value=1, *, a=0, b=0):
        self.count += 1
        if value == "host":
            raise MemoryError
        return self.count


def test_call_fails_if_its_messages_together_exceed_history_bytes_by_one_byte():
    post = Driven(Post)
    assert post.outcome("call", "", "send", 1 << 20)[0] == "TooLarge"
    post.call("", "send", 9)
    size = post.machine.state_sizes()["history"]
    post.at.history_bytes = 3 * size
    assert not list(post.machine.state_problems())
    assert post.outcome("call", "", "send", 9, 10)[0] == "QuotaExceeded"
    assert not list(post.machine.state_problems())
    post.call("", "send", 9, 9)
    assert post.machine.state_sizes()["history"] == 3 * size and list(post.machine.state_problems())


def test_message_ids_increase_with_the_log_index():
    post, later = Driven(Post), Driven(Post)
    later.at.index = post.at.index = 50
    ids = [id for _ in range(3) for id in post.call("", "send", 1, 1, 1)]
    later.at.index = 99
    ids += later.call("", "send", 1)
    assert ids == sorted(set(ids))


def test_before_the_first_seal_receive_is_rejected_until_the_first_message_is_emitted():
    post = Driven(Post)
    post.machine.effects_for(False)
    post.at.history_bytes = 500
    assert post.outcome("call", "", "send", 500)[0] == "QuotaExceeded"
    assert post.outcome("apply", {calls.RECEIVE: 1})[0] == "ValueError"
    (id,) = post.call("", "send", 1)
    assert post.apply({calls.RECEIVE: 1})[:3] == [id, 1, ""]


def test_next_tick_is_due_when_the_first_message_lease_or_idempotency_key_expires():
    post = Driven(Post)
    (id,) = once(post, "k", "send", 1)
    post.apply({calls.RECEIVE: 5})
    assert post.machine.due() == 5e6
    post.sleep(5)
    assert [post.apply({calls.DEFER: [each, 1, 9]}) for each in (id, "unknown")] == [False, False]
    post.apply({calls.RECEIVE: 500})
    assert post.machine.due() == 70e6


def test_idempotency_records_expire_in_ttl_order_and_free_their_bytes():
    post = Driven(Post)
    size = post.machine.state_sizes()
    for ttl in (50, 5, 90):
        post.apply({calls.ONCE: [str(ttl), ttl, ["note"]]})
    for post.at.time_us in (15_000_000, 60_000_000, 100_000_000):
        assert post.machine.due() == post.at.time_us
        post.machine.tick(post.at)
    assert (post.machine.due(), post.machine.state_sizes()) == (None, size)


def test_idempotency_key_is_reusable_exactly_at_its_ttl_and_is_charged_only_once():
    post, sizes = Driven(Post), set()
    for post.at.time_us, count in (0, 1), (59_999_999, 1), (60_000_000, 2):
        assert once(post, "k", "note") == count
        sizes.add(post.machine.state_sizes()["state"])
    assert len(sizes) == 1


def test_too_large_and_memory_errors_are_not_cached_under_an_idempotency_key():
    post = Driven(Post)
    assert once(post, "k", "send", 1 << 20)[0] == "TooLarge"
    assert once(post, "k", "note", "host")[0] == "EntrySkipped"
    assert once(post, "k", "note") == 1


def test_idempotent_retry_is_matched_by_argument_values():
    post = Driven(Post)
    assert once(post, "k", "note") == once(post, "k", "note", 1) == 1
    assert {once(post, "k", "note", each)[0] for each in (True, 2)} == {"IdempotencyConflict"}
    assert once(post, "d", "note", [{"a": 1, "b": 2}]) == once(post, "d", "note", [{"b": 2, "a": 1}]) == 2


def test_idempotent_retry_matches_after_parameters_are_renamed_or_reordered():
    post, request = Driven(Post), {calls.ONCE: ["k", 60, {calls.CALL: ["note", [5], {"a": 1}]}]}
    post.apply(request)
    post.restart(type("Post", (Post,), {"note": lambda self, renamed, *, b=0, a=0: None}))
    assert post.apply(request) == 1


def test_digest_covers_a_cached_result_but_not_a_cached_error_message():
    def digest(text):
        post = Driven(type("Post", (Post,), {"note": lambda self: int(text)}))
        once(post, "k", "note")
        return post.machine.digest()

    assert digest("1") != digest("2") and digest("a") == digest("b")


@pytest.mark.slow
def test_one_of_two_workers_gets_a_message_and_defer_delays_its_redelivery():
    with VirtualCluster(raftplug.keyed(Post)) as cluster:
        posts = raftplug.objects(Post, cluster.client)
        outbox = raftplug.outbox(posts)
        for function, argument in (raftplug.outbox, posts["a"]), (outbox.ack, None):
            with pytest.raises(errors.InvalidArgument):
                function(argument)
        waiting = [cluster.spawn(outbox.receive, 1) for _ in range(2)]
        posts["a"].send(1)
        (message,) = filter(None, (each.result(5) for each in waiting))
        assert outbox.defer(message, 2) and outbox.receive(1) is None and outbox.receive(3).attempt == 2


def test_loading_a_snapshot_without_idempotency_records_removes_existing_records():
    post = Driven(Post)
    pieces = post.snapshot()
    once(post, "k", "send", 1)
    post.machine.load_snapshot(1, 1, iter(pieces))
    assert once(post, "k", "note") == 1


def test_only_the_worker_that_holds_the_lease_can_defer_a_message():
    post = Driven(Post)
    (id,) = post.call("", "send", 1)
    post.apply({calls.RECEIVE: 5})
    assert type(post.machine.query({calls.READY: None})) is raftplug.Wait
    assert [post.apply({calls.DEFER: [id, attempt, 9]}) for attempt in (2, 1)] == [False, True]
    assert [post.apply({calls.ACKNOWLEDGE: each}) for each in ("unknown", id)] == [False, True]


def test_a_message_may_have_exactly_the_largest_size(driven, key, monkeypatch):
    driven.call(key, "add", "tea")
    monkeypatch.setattr("raftplug.classes.ledger.backlog.LARGEST_MESSAGE", 0)
    size = re.search(r"has (\d+) bytes", driven.outcome("call", key, "checkout")[1])[1]
    monkeypatch.setattr("raftplug.classes.ledger.backlog.LARGEST_MESSAGE", int(size))
    driven.call(key, "checkout")
    assert driven.read(key, "count", "tea") == 0
