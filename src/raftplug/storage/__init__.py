"""Durable storage of a node's state, checked when it is read.

`interface` defines `Storage`, which a node calls.  `records` stores term, vote, log and snapshots as rows with
checksums.  `rows` defines a transactional store of rows, `journal` implements it in files.  `directory` locks the data
directory and detects changes by other processes.  `disk` combines them.  `place` tells a restart from a copy.
`bookmark` shortens the start after a clean stop.  `owner` keeps the files' owner when root writes.
`outcomes` records what came of applied entries, in an `outcome_file`.
`snapshot_format` defines the bytes of a snapshot, and `snapshot_transfer` how another process fetches them.
"""

from raftplug._compat.aliases import moved

__getattr__ = moved(__name__)
