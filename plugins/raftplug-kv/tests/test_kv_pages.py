"""Tests that `Pages` reads a limited range at the cost of its result, and sends a page limit only to its own node.

A `DistributedDict` reads its keys in pages too.
"""

from random import Random

import pytest
from raftplug_kv import KV, AsyncKV, DistributedDict, Machine
from raftplug_kv.etcd import Budget, Pages
from raftplug_kv.machine import reads

from raftplug.testing import VirtualCluster

KEYS = 600
EVERY = {"op": "range", "key": b"\0", "range_end": b"\0"}


@pytest.fixture
def answered(monkeypatch):
    """Records each "page" query as (state machine, query, response)."""
    found, query = [], Machine.query

    def recorded(machine, request):
        response = query(machine, request)
        if request["op"] == "page":
            found.append((machine, request, response))
        return response

    monkeypatch.setattr(Machine, "query", recorded)
    return found


@pytest.fixture
def cluster():
    """Three nodes with `KEYS` keys.  The keys of each revision from 2 to 11 are spread over the whole range."""
    with VirtualCluster(Machine) as cluster:
        for first in range(10):
            items = [[b"%04d" % n, bytes(100)] for n in range(first, KEYS, 10)]
            cluster.client.propose({"op": "put_all", "items": items})
        yield cluster


def read_in_pages(cluster, request, node="n1"):
    async def read():
        pages = Pages(cluster.nodes[node], "default", Budget()).pages(request, "linearizable")
        response = await anext(pages)
        async for page in pages:
            response["kvs"] += page.get("kvs", [])
            response["more"] |= page.get("more", False)
        return response

    return cluster.run(read())


@pytest.mark.slow_cases
@pytest.mark.parametrize("page_bytes", [2000, reads.PAGE_BYTES])
def test_paged_read_returns_the_same_result_as_one_range_query_and_fetches_at_most_one_extra_row(
    cluster, answered, monkeypatch, page_bytes
):
    monkeypatch.setattr(reads, "PAGE_BYTES", page_bytes)
    monkeypatch.setattr(reads, "_FILTERED_KEYS", 170)
    chance = Random(page_bytes)
    for _ in range(80):
        request = {
            **EVERY,
            "limit": chance.choice([0, 1, 13, 14, 15, 17, 59, 60, 61, KEYS - 1, KEYS, KEYS + 1]),
            "sort_order": chance.choice(["ASCEND", "DESCEND"]),
            "keys_only": chance.random() < 0.3,
            "min_mod_revision": chance.choice([0, 0, 5, 11, 12]),
        }
        answered.clear()
        response = read_in_pages(cluster, request)
        assert response == cluster.client.read(request), request
        # With a filter, only a further matching key shows that there are more.
        extra = 1 if request["min_mod_revision"] and response["more"] else 0
        assert sum(len(page["kvs"]) for _, _, page in answered) == len(response["kvs"]) + extra, request


def test_paged_read_by_a_node_sends_its_limit_field_only_to_that_nodes_own_replica(cluster, answered):
    # Nodes up to release 0.9.2 reject the field, and any other node may be one of them.
    for id, node in cluster.nodes.items():
        answered.clear()
        read_in_pages(cluster, {**EVERY, "limit": 300}, id)
        [(machine, query, _)] = answered
        assert query["limit"] == 300
        assert node.read(lambda own, machine=machine: own is machine)


def test_async_kv_applies_a_range_limit_itself_instead_of_sending_it_in_page_queries(cluster, answered):
    store = AsyncKV(cluster.client, 60)
    # These values exceed the size of one response, so the client falls back to pages even for a range with a limit.
    for n in range(12):
        cluster.run(store.put(b"large/%02d" % n, bytes(900_000)))
    for limit, count in [(11, 11), (0, 12)]:
        answered.clear()
        assert len(cluster.run(store.prefix(b"large/", limit=limit))) == count
        assert {"limit" in query for _, query, _ in answered} == {False}


@pytest.mark.parametrize("is_compacted", [False, True])
def test_iterating_over_a_dict_reads_one_revision_and_no_value_unless_that_revision_is_compacted(
    answered, monkeypatch, is_compacted
):
    monkeypatch.setattr(reads, "PAGE_BYTES", 200)
    keys, ask, writes = [f"{number:02}" for number in range(30)], KV.ask, [1]

    def ask_and_write_once(kv, query):
        answer = ask(kv, query)
        if query["op"] == "page" and writes:
            writes.clear()
            del documents["29"]
            if is_compacted:
                kv.compact(kv.revision())
        return answer

    with VirtualCluster(Machine) as cluster:
        documents = DistributedDict(cluster.client, "d/")
        documents.update(dict.fromkeys(keys, "x" * 50))
        KV(cluster.client).put(b"e", b"another prefix")
        monkeypatch.setattr(KV, "ask", ask_and_write_once)
        assert list(iter(documents)) == (keys[:-1] if is_compacted else keys)
    if not is_compacted:
        assert len(answered) > 2 and {row[1] for _, _, page in answered for row in page["kvs"]} == {b""}
