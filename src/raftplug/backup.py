"""A deprecated module name: see `_compat`."""

from raftplug._compat import deprecated, moved

deprecated(__name__, "raftplug.client.backup and raftplug.client.restore")
__getattr__ = moved(__name__)
