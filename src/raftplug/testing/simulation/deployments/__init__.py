"""Simulated deployments: nodes restart with edited code, and no answer may ever be contradicted.

From the bottom up: `drafts` (generated source), `editions` (the state machines), `scenarios` (what a seed draws),
`stage` (time and network), `host` (a node), `history` and `states` (safety), `load` (the callers), `operator`
(liveness), `faults`, `rollouts` and `twins` (the scenarios with generated edits), `deployment` (the run).

The scenario "refactorings" compares the group with plain Python, so it also finds a value that all replicas lose:
`model` (the oracle), `programs` (generated source), `refactorings` (its edits), `callers` (real proxies), `releases`
(the rollouts).
"""
