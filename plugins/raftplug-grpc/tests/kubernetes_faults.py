"""kube-apiserver on three nodes misses no event: `python kubernetes_faults.py KUBE_APISERVER [OBJECTS]`.

It creates, lists and watches ConfigMaps while the API server compacts every ten seconds and leaders are killed.
Everything listens on loopback, and the nodes require TLS with a client certificate.
"""

import json
import secrets
import ssl
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from http.client import HTTPSConnection

from etcd_nodes import credentials, etcdctl, free_ports, nodes, running

from support.waiting import wait_until

MAPS = "/api/v1/namespaces/default/configmaps"
TOKEN = secrets.token_hex()


class Api(threading.local):
    def __init__(self, port, certificate):
        context = ssl.create_default_context(cafile=certificate)
        self.connection = HTTPSConnection("127.0.0.1", port, context=context, timeout=120)

    def open(self, path, body=None):
        headers = {"Authorization": f"Bearer {TOKEN}", "Content-Type": "application/json"}
        self.connection.request("POST" if body else "GET", path, body and json.dumps(body), headers)
        return self.connection.getresponse()

    def get(self, path):
        return json.load(self.open(path))

    def is_ready(self):
        self.connection.close()
        with suppress(OSError):
            return self.open("/readyz").read() == b"ok" and self.get("/api/v1/namespaces/default")["kind"] != "Status"

    def create(self, name, size=500):
        for attempt in range(50):
            answer = self.open(MAPS, {"metadata": {"name": name}, "data": {"value": "x" * size}})
            text = answer.read()
            if answer.status == 201 or (attempt and answer.status == 409):
                return
            assert answer.status >= 429, text
            time.sleep(0.2)  # Its node was killed, so the outcome is unknown.
        raise AssertionError(text)

    def watch(self, version, seen, count):
        for line in self.open(f"{MAPS}?watch=1&resourceVersion={version}"):
            event = json.loads(line)
            assert event["type"] == "ADDED", event
            seen.append(event["object"]["metadata"]["name"])
            if len(seen) == count:
                break
        self.connection.close()


def exercise(cluster, api, count):
    wait_until(api.is_ready, "the API server", lambda: time.sleep(0.5), timeout=180)
    names, seen, began = [f"map-{number:06}" for number in range(count)], [], time.monotonic()
    with ThreadPoolExecutor(9) as pool:
        watch = pool.submit(api.watch, api.get(MAPS)["metadata"]["resourceVersion"], seen, count)
        api.connection.close()  # The API server would drop it while this thread is idle.
        for part in range(4):
            created = pool.map(api.create, names[part::4])
            for _ in range(count // 16):
                next(created)
            cluster.kill(leader := cluster.leader())
            print(f"killed {leader} after {len(seen)} events", flush=True)
            cluster.start(leader)
            list(created)
            cluster.wait(leader)
        watch.result()
    assert sorted(seen) == names, f"{len(seen)} events"
    written = time.monotonic()
    assert [each["metadata"]["name"] for each in api.get(MAPS)["items"]] == names
    print(f"{count} objects, each seen once, in {written - began:.0f} s; listed in {time.monotonic() - written:.2f} s")
    api.create("largest", (1 << 20) - 10)


def main(program, count=5_000):
    with credentials() as (pem, _), nodes(3, f"?certificate={pem}&clients={pem}") as cluster:
        directory, (port,), ca = cluster.directory, free_ports(1), pem.with_name("ca")
        (directory / "tokens").write_text(f"{TOKEN},admin,1,system:masters\n")
        flags = f"""--etcd-servers={",".join(f"https://{each}" for each in cluster.addresses.values())}
            --etcd-cafile={ca} --etcd-certfile={pem} --etcd-keyfile={pem}
            --etcd-compaction-interval=10s --bind-address=127.0.0.1 --advertise-address=127.0.0.1 --secure-port={port}
            --endpoint-reconciler-type=none --tls-cert-file={pem} --tls-private-key-file={pem} --token-auth-file=tokens
            --service-account-key-file={pem} --service-account-signing-key-file={pem}
            --service-account-issuer=https://127.0.0.1:{port} --service-cluster-ip-range=10.0.0.0/24"""
        with running([program, *flags.split()], cwd=directory):
            exercise(cluster, Api(port, pem), int(count))
        tls = f"--cacert {ca} --cert {pem} --key {pem}"
        assert "compacted" in etcdctl(f"https://{cluster.address}", f"{tls} get a --rev 2")


if __name__ == "__main__":
    main(*sys.argv[1:])
