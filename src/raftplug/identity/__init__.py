"""To which cluster a node belongs, and whether it may run.  Nothing here has a clock, a file or a transport.

- `facts`, `verdicts`: inputs and results.  `observer`: which records are those of running nodes.
- `decision`: `decide`, for a start and for a running node.
- `rivalry`: which of two clusters goes on.  `lineage`: whether one is a copy of the other, and what that did since.
"""
