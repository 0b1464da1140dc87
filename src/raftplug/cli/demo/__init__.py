"""`raftplug demo`, a program of its own: three node processes under load, with kills; the history is judged.

`play` is the command and its order of events; `stage` starts and removes server, nodes and clients; `workload` finds
the operations and their judge, which are in raftplug-kv; `screen` shows the progress.
"""

from raftplug.cli.demo.play import command

__all__ = ["command"]
