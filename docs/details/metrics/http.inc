### Request rate, errors and latency

`raftplug_requests_total`, `raftplug_request_errors_total` and `raftplug_request_seconds` give the request rate, the
error rate and the latency. Each read or write is counted on only one node, so sum these metrics over all nodes.

The latency excludes the time that a request spends in the transport. Probes, watches and administrative requests are
not counted, and each retry by a client counts as a separate request. Only a node's first 16 groups are labelled by
name; requests to its other groups have the label `group="(others)"`.

| Label `error` | Meaning |
|---|---|
| `failed` | The state machine raised an exception |
| `unavailable` | The request was not executed: there was no leader, or no response in time |
| `outcome_unknown` | The write may have been executed |
| `overloaded` | A queue was full |
| `too_large` | The node refused the request because of its size |
| `other` | Any other error, such as an expired session |
