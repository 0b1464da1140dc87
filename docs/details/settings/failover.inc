### Conditions for an early election

If replacing a killed leader always takes a whole election timeout, the early election is not working. Check that Redis
supports RESP3, has free connections, and gives raftplug's user the [permissions for Pub/Sub](../redis.md#acl). Also
check `lease_ms`: any value above 0 disables the early election, because reads under a leader's lease are correct only
if the voters wait for the full timeout.

### Idle clusters

Some Redis services [charge for each command](../redis.md#costs), so idle nodes send only one heartbeat every two
election timeouts. An idle cluster therefore notices a failure later: within one election timeout of the next request,
or after about three election timeouts if no request arrives. To keep the full rate of heartbeats, set
`quiesce_after_ms = 0`. Probes, scrapes and scrubs do not wake an idle cluster.

[Failure detection](../internals/failure-detection.md) describes these mechanisms and their timers in full.
