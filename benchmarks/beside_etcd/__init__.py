"""raftplug beside etcd and other implementations of Raft."""
