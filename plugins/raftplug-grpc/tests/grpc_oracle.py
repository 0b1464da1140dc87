"""Compares a node's gRPC service with real etcd: `python grpc_oracle.py [SEEDS]`, with 5,000 requests per seed."""

import sys

import grpc
from aetcd import rpc
from etcd_nodes import TOKEN, Stubs, credentials, nodes
from etcd_oracle import EVERYTHING, compare, etcd
from google.protobuf.json_format import MessageToDict, ParseDict


class OverGrpc:
    def __init__(self, *stubs):
        self.stubs, self.first = Stubs(*stubs), 1

    def ask(self, op, request):
        name = {"lease": "LeaseTimeToLive", "leases": "LeaseLeases"}.get(op, op.title().replace("_", ""))
        message = ParseDict(request, getattr(rpc, name.replace("Compact", "Compaction") + "Request")())
        try:
            answer = MessageToDict(getattr(self.stubs, name)(message), preserving_proto_field_name=True)
        except grpc.RpcError as error:
            return {"error": error.details(), "message": error.details(), "code": error.code().value[0]}
        if op == "compact":
            self.first = message.revision + 1
        return {**answer, "header": {"revision": answer["header"]["revision"]}}

    def events(self):
        self.ask("range", {"key": "YQ=="})  # A follower's watch progress may lag until a linearizable read.
        create = {**EVERYTHING, "start_revision": self.first, "prev_kv": True}
        stream = self.stubs.Watch(
            iter([rpc.WatchRequest(create_request=create), rpc.WatchRequest(progress_request={})])
        )
        events = []
        while (response := next(stream)).watch_id != -1:
            events += [MessageToDict(each, preserving_proto_field_name=True) for each in response.events]
        stream.cancel()
        return self.first, events


def compare_seed(seed, count):
    """Odd seeds use TLS and a token.  Half of the seeds use a follower, and read each write back as `serializable`."""
    uses_follower = seed % 4 < 2
    with etcd() as url, credentials() as (pem, tokens):
        options = f"?certificate={pem}&tokens={tokens}" * (seed % 2)
        with nodes(3 if uses_follower else 1, options=options) as cluster:
            leader = cluster.leader() if uses_follower else None
            address = next(address for id, address in cluster.addresses.items() if id != leader)
            return compare(url, seed, count, OverGrpc(address, *(pem, TOKEN) * (seed % 2)), uses_follower)


if __name__ == "__main__":
    for seed in range(int(sys.argv[1]) if sys.argv[1:] else 4):
        print(seed, dict(compare_seed(seed, 5_000)), flush=True)
