"""The archive: committed entries with their times, kept outside the data directory for a restore to a point in time.

`files` has the names and the format of its files, and `reader` merges the files of all nodes into one log.  A node
writes them with `node.archiving`.
"""
