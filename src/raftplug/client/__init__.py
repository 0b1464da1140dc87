"""Asks a cluster from outside.

`client` has `Client`, the public class; `connection` has its transport and thread.  `loop` sends requests and takes the
answers; `discovery` finds the nodes of the group.  `download` fetches a snapshot, `backup` writes it into a file,
`restore` makes a new cluster of the file.  `status_request` asks the nodes for their status, `status` merges the
answers, `status_groups` their summaries of all groups.  `admin` changes members and leadership.
`status_conflicts` finds groups with two logs, `status_rivals` clusters that serve the same group.
`assembly` makes the loop and its parts.  `repairs` has the background work that a closing client waits for.
`groups` lists the groups of a cluster.  `export` reads the objects of a `Replicated` class as JSON data.
`erasure` has all members remove deleted data from their files.  `new_file` writes the file of a backup or an export.
`config` reads options from the file and the variables, `config_paths` anchors their paths, and `environment` gives them
to a client without a URL.
"""

from raftplug._compat.aliases import moved

__getattr__ = moved(__name__)
