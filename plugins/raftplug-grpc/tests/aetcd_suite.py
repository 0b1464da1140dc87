"""aetcd's integration tests against a node: `python aetcd_suite.py DIRECTORY`.

DIRECTORY is the unpacked result of `pip download --no-deps --no-binary aetcd aetcd==1.0.0`.  The tests need etcdctl,
pytest-asyncio and pytest-mock.  aetcd has no TLS, and its fixtures give no password.
"""

import os
import subprocess
import sys

from etcd_nodes import nodes

EXCLUDED = {
    "test_auth": "creates users and roles; raftplug has a token file",
    "test_create_alarm": "raises alarms by hand; here the alarm follows the quota",
    "test_list_alarms": "raises alarms by hand",
    "test_disarm_alarm": "raises an alarm by hand",
    "test_snapshot": "expects etcd's database file; raftplug has `raftplug backup`",
    "test_member_list": "expects the member names of aetcd's own test cluster",
    "serializable": "suspends the processes of aetcd's own test cluster",
}

if __name__ == "__main__":
    with nodes() as cluster:
        command = [sys.executable, "-m", "pytest", "-q", "--tb=short", "-o", "addopts=", "tests/integration"]
        env = {**os.environ, "TEST_ETCD_HTTP_URL": f"http://{cluster.address}"}
        code = subprocess.call([*command, "-k", f"not ({' or '.join(EXCLUDED)})"], cwd=sys.argv[1], env=env)
    sys.exit(code)
