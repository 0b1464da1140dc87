"""The archive: committed entries with timestamps, kept outside the data directory for point-in-time restores.

`files` defines the file names and format, and `reader` merges the files of all nodes into one log.  A node writes the
files in `node.archiving`.  `inspection` reads an archive for a person, and continues after gaps and corrupt files.
`ends` defines the file in which a node records how far its groups had got.
"""
