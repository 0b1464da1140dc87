"""Cluster keys that encrypt, and client keys that are derived from them."""

from raftplug.wire.client_key import derive
from raftplug.wire.cluster_key import cluster_keys
from raftplug.wire.permissions import Permissions

CLUSTER_KEY = "encrypt:0123456789abcdef"
NEXT_KEY = "encrypt:fedcba9876543210"


def client_key(permissions, parent=CLUSTER_KEY):
    return derive(cluster_keys(parent)[0], Permissions(permissions)).text()
