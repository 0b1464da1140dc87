"""`raftplug bench`: one module a level, `comparison`, `core`, `parts`, `e2e`, `transports`, and `peers`.

The last is in the repository, as `benchmarks/beside_etcd/peers.py`.
`record` holds the figures, `plot` draws them.  `e2e` starts `members`, each a process of `member`, beside the `floor`.
`workload` is what is proposed to a plugin's machine, and `servers` checks the URLs that a user gives.
"""
