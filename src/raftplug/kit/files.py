"""The check for a command that writes a file under a temporary name, and then renames it."""

from raftplug.client.new_file import is_special_file

__all__ = ["is_special_file"]
