"""Simulated deployments: nodes restart with edited code, and no answer given to a caller may ever be contradicted.

Raft assumes that all replicas execute an entry identically.  During a deployment they run different code, so they may
not.  These simulations check that raftplug copes with that.  One revision of the application's code is an *edition*,
and a seed determines the whole run.  Begin with deployment.py.

The setting:

- `scenarios`: the ways to deploy, and the parameters that a seed draws.
- `stage`: virtual time and the network.
- `host`: one node, with its disk and its installed edition.
- `editions`: the state machines under test; `drafts` generates and edits their source.
- `load`: the callers.

The checks:

- `history`: all answers fit one linearizable history.
- `states`: replicas at one index have equal states.
- `operator`: the group makes progress.

The scripts:

- `faults`: restarts, crashes and partitions.
- `rollouts`: the scenario "edits", which deploys generated edits.
- `twins`: the scenario "twins", which compares keyed objects with single instances.
- `releases`: the scenario "refactorings".  It compares the group with plain Python, so it also finds a value that all
  replicas lose.  It uses `model` (the oracle), `programs` (generated source), `refactorings` (its edits) and `callers`.
- `migrations`: the scenario "migrations", in which no method may run on the state of another version.  It uses
  `conversions` (generated source) and `journals` (the callers and the oracle).
- `months_end`: the scenario "months-end", in which all timers fall due at once.  `work` lets them take time.
"""
