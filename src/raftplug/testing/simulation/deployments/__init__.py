"""Simulated deployments: nodes restart with edited code, and no answer may ever be contradicted.

From the bottom up: `drafts` (generated source), `editions` (the state machines), `scenarios` (what a seed draws),
`stage` (time and network), `host` (a node), `history` and `states` (safety), `load` (the callers), `operator`
(liveness), `faults`, `rollouts` and `twins` (the scenarios with generated edits), `deployment` (the run).
"""
