### The node belongs to a different cluster

| Message | Cause and remedy |
|---|---|
| `a running cluster, with node …, already serves` | If the node is new, you started it with `--bootstrap` and different `--peers`, so it tried to create a second cluster. Start it with `--auto-join`, or [with `--join`](../membership.md#add-a-node-without-auto_join). If it already has data, see [conflicting clusters](../recovery.md#conflicting-clusters). |
| `a cluster that has none of this node's peers` | Another installation uses this Redis and prefix. Give your nodes another `prefix`. If it is your cluster, give the node the same `peers` as the others. |
| `is served by the cluster …, not …` | The node's [cluster name](../membership.md#cluster-name) differs from that of the running nodes. Correct the name, the URL or the prefix. |
| `this data directory last ran under another prefix or Redis` | The prefix or the URL is probably wrong: start the node with those that it had before. If you do want it in the cluster that runs here, keep its directory, and let it join on an empty one. Two clusters cannot be merged. |
