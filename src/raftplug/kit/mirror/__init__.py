"""Local copies of a part of a group's state, for any state machine: write a `Source`, and subclass `Mirror`.

follower.py keeps a copy current and tracks its age, base.py is the API for callers, and reads.py mirrors a read method.
"""

from raftplug.kit.mirror.base import Mirror, read_only
from raftplug.kit.mirror.follower import Source, WatchSource

__all__ = ["Mirror", "Source", "WatchSource", "read_only"]
