"""Hooks for forked children that, unlike those of `os.register_at_fork`, also run after a fork in C."""

from raftplug.runtime.fork_gate import postponed
from raftplug.runtime.forks import notice, on_fork

__all__ = ["notice", "on_fork", "postponed"]
