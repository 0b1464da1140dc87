"""`raftplug demo`: runs three node processes under load, kills processes, and verifies the history of operations.

`play` holds the command and its sequence of events.  `stage` starts and cleans up the server, nodes and clients.
`workload` finds the load generator and the history checker, which are in raftplug-kv.  `screen` shows the progress.
`web` sets up the status page for `--web`.
"""

from raftplug.cli.commands.demo.play import command

__all__ = ["command"]
