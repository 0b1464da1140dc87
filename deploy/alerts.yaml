# Prometheus alert rules, for one cluster in a scrape job named raftplug.
groups:
  - name: raftplug
    rules:
      - alert: RaftplugNodeDown
        expr: up{job="raftplug"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot be scraped"
      - alert: RaftplugAllNodesDown
        expr: absent(up{job="raftplug"} == 1)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "No node can be scraped"
      - alert: RaftplugNotStarted
        expr: raftplug_started == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.node }}: waiting for Redis or its cluster; see /readyz"
      - alert: RaftplugNoLeader
        expr: max by (job, group) (raftplug_has_leader) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Group {{ $labels.group }} has no leader"
      - alert: RaftplugVoterUnreachable
        expr: raftplug_reachable_voters < raftplug_voters and raftplug_is_leader == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }}, group {{ $labels.group }}: only {{ $value }} voters are reachable"
      - alert: RaftplugDataAtRisk
        expr: raftplug_problem{code=~"disk_full|diverged"} == 1
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.node }}, group {{ $labels.group }}: {{ $labels.code }}"
      - alert: RaftplugProblem
        expr: raftplug_problem{code!~"disk_full|diverged|voter_dead|voter_unreachable"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }}, group {{ $labels.group }}: {{ $labels.code }}; see raftplug status"
      - alert: RaftplugFrequentElections
        expr: increase(raftplug_leader_changes_total[15m]) > 6
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }}, group {{ $labels.group }}: the leader changes often"
      - alert: RaftplugFollowerLags
        expr: raftplug_lag > 10000
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }}, group {{ $labels.group }}: {{ $value }} entries behind the leader"
      - alert: RaftplugProposalsFail
        expr: rate(raftplug_proposals_failed_total[5m]) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }}, group {{ $labels.group }}: proposals fail"
      - alert: RaftplugQuotaNearlyUsed
        expr: raftplug_state_bytes / (raftplug_quota_bytes > 0) > 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }}, group {{ $labels.group }}: the state is above 80% of max_state_bytes"
      - alert: RaftplugSlowDisk
        expr: histogram_quantile(0.99, rate(raftplug_disk_seconds_bucket[5m])) > 0.25
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }}: over 1% of disk commits take more than 250 ms"
