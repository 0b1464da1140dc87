"""Compares raftplug with etcd and other Raft implementations."""
