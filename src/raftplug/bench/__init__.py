"""`raftplug bench`: one module a level, `core`, `parts`, `e2e`, `transports`, and a checkout's `benchmarks/peers.py`.

`record` holds the figures, `plot` draws them.  `e2e` starts `members`, each a process of `member`, beside the `floor`.
"""
