"""A node's durable state: terms, votes, logs and snapshots, checked when they are written and when they are read.

From the top down:

    interface   `Storage`, which a node calls.
    disk        `DirectoryStorage`, the production one.  It joins the next three.
    records     `RecordStorage` keeps the state in rows, with `row_format`, `log_blocks`, `write_plan`, `identity_row`.
    journal     stores rows in files, as `rows` defines it.  Its description lists its parts.
    directory   locks the data directory.  `watch` detects changes by other processes.

Beside them:

    snapshot_format, snapshot_transfer   the bytes of a snapshot, and how another process fetches them.
    outcomes, outcome_file               what came of the applied entries.
    scrub                                searches for damage.
    archive/                             copies of committed entries, outside the data directory.
    place, residence, bookmark           hints for the next start.
    filesystem, owner                    helpers for paths and errors, and for root's work in a user's directory.
"""

from raftplug._compat.aliases import moved

__getattr__ = moved(__name__)
