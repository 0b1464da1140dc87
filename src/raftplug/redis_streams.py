"""A deprecated module name: see `_compat`."""

from raftplug._compat import deprecated, moved

deprecated(__name__, "a redis:// URL")
__getattr__ = moved(__name__)
