"""A leader batches the requests that arrive during a replication round."""

import pytest

from support.world import IDS, World


class Crowd(World):
    """Four clients with sessions.  The first one's proposal is being replicated, and no follower has had a turn."""

    def __init__(self, core):
        super().__init__(core)
        self.id = self.elect()
        self.clients = [self.client(f"~{number}") for number in range(4)]
        for client in self.clients:
            self.result(self.ask(client, {"add": 0}))
        self.futures = []
        assert self.appended_for(0) == 1

    def appended_for(self, number, count=1, **fields):
        before, client = len(self.driver(self.id).proposals.pending), self.clients[number]
        self.futures += [self.ask(client, {"add": 1, **fields}) for _ in range(count)]
        client.turn(self.now)
        self.nodes[self.id].turn()
        return len(self.driver(self.id).proposals.pending) - before


def test_requests_that_arrive_during_a_replication_round_are_batched_into_the_next_in_order(core):
    crowd = Crowd(core)
    assert [crowd.appended_for(number) for number in (1, 2, 3)] == [0, 0, 0]
    for id in 3 * [*(each for each in IDS if each != crowd.id)] + [crowd.id]:
        crowd.nodes[id].turn()
    assert len(crowd.driver(crowd.id).proposals.pending) == 3
    assert [crowd.result(each) for each in crowd.futures] == [1, 2, 3, 4]


def test_request_waits_at_most_5_ms_for_a_stalled_replication_round(core):
    crowd = Crowd(core)
    assert crowd.appended_for(1) == 0 and crowd.nodes[crowd.id].due() <= crowd.now + 5_000
    crowd.now += 5_000
    assert crowd.appended_for(1, count=0) == 1


@pytest.mark.slow_cases
@pytest.mark.parametrize(("count", "size"), [(32, 0), (1, 32 << 10)])
def test_many_or_large_requests_are_appended_without_waiting_for_the_current_replication_round(core, count, size):
    assert Crowd(core).appended_for(1, count, padding=bytes(size)) == count
