"""Copies a node's committed entries to its `archive_dir`, in the format of `storage.archive`.

`backlog` holds the entries that one group has yet to archive, `archiver` decides when to write them, and `writer`
writes them in a dedicated thread.  `reserve` keeps the archive from filling the node's disk, and `retention` deletes
old files.  `spool` keeps entries in the data directory while the archive is away or too slow.
"""
