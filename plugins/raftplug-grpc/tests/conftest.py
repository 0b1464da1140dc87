"""Shared fixtures: a one-node `cluster` per module that serves etcd's gRPC API, and `etcd`, a client for it.

The fixtures import late: this directory is not yet on the path when pytest loads the file.
"""

import pytest


@pytest.fixture(scope="module")
def cluster():
    from etcd_nodes import nodes

    with nodes() as found:
        yield found


@pytest.fixture
def etcd(cluster):
    from etcd_nodes import Stubs

    return Stubs(cluster.address)
