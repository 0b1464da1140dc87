### How many failures a group survives

The number in `survives 1 more failure` can be lower than the count of voters suggests. A voter that is running, but has
a full disk or is far behind, does not count as *up*. Nor does the number rely on a voter that is repairing its log,
because that voter cannot become the leader, and may have to refuse its vote to the other candidates.

The leader exports this number as the metric `raftplug_survivable_failures`. If a follower is repairing its log, or its
state machine is stuck, the metric drops only once that follower falls behind. So alert on problems as well.

A group's only voter stays ready when its Redis is down, although no client can reach it. The alert
`RaftplugClientsCannotConnect` covers that.
