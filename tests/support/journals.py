"""Creates journals for the tests of the storage."""

from raftplug.storage.journal.files import Files
from raftplug.storage.journal.journal import Journal


def made(files: Files) -> Journal:
    """Create an empty journal in `files`, and return it ready for transactions."""
    Journal.make(files)
    opened = Journal(files, "d")
    opened.begin()
    return opened
