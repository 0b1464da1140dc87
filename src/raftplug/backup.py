"""A deprecated module name: see `_compat`."""

from raftplug._compat import deprecated, moved

deprecated(__name__, "raftplug.Client.backup and the command `raftplug restore`")
__getattr__ = moved(__name__)
