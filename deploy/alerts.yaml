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
          summary: "{{ $labels.node }}: waiting for its transport or its cluster; see /readyz"
      - alert: RaftplugNoLeader
        expr: >-
          max by (job, group) (raftplug_has_leader) == 0
          unless on (job, group) raftplug_problem{code="group_waiting"}
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Group {{ $labels.group }} has no leader"
      - alert: RaftplugCannotWrite # Uses the leader's metric, or the other nodes' if no leader reports one.
        expr: >-
          (min by (job, group) (raftplug_writable and raftplug_is_leader == 1) or max by (job, group) (raftplug_writable)) == 0
          unless on (job, group) raftplug_problem{code="group_waiting"}
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Group {{ $labels.group }} cannot acknowledge writes; see raftplug status"
      - alert: RaftplugVoterUnreachable
        expr: raftplug_reachable_voters < raftplug_voters and raftplug_is_leader == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }}, group {{ $labels.group }}: only {{ $value }} voters acknowledge writes; see raftplug status"
      - alert: RaftplugDataAtRisk
        expr: max by (job, node, code) (raftplug_problem{code=~"disk_full|disk_stuck|disk_read_only|diverged|entries_lost"}) == 1
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.node }}: {{ $labels.code }}; see raftplug status"
      - alert: RaftplugGroupFailed
        expr: raftplug_problem{code=~"group_failed|machine_differs|code_needed"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.node }}, group {{ $labels.group }}: {{ $labels.code }}; see raftplug status"
      - alert: RaftplugClientsCannotConnect
        expr: max by (job, node, code) (raftplug_problem{code=~"connections_refused|redis_unreachable|redis_error|address_unreachable|service_down|certificate_expired"}) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.node }} reports {{ $labels.code }}; see raftplug status"
      - alert: RaftplugNodeNeedsMaintenance
        expr: max by (job, node, code) (raftplug_problem{code=~"disk_nearly_full|certificate_expiring|reload_failed"}) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }}: {{ $labels.code }}; see raftplug status"
      - alert: RaftplugBackupOld
        expr: count by (job) (max by (job, group) (raftplug_problem{code="backup_old"}) == 1)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The last backup of {{ $value }} groups is older than max_backup_age_ms"
      - alert: RaftplugArchiveFailing
        expr: max by (job, node, code) (raftplug_problem{code=~"archive_failed|archive_gap"}) == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }}: {{ $labels.code }}, so a restore to a point in time may fail; see raftplug status"
      - alert: RaftplugDamageFound # The `or` clause covers corruption found before a process's first scrape.
        expr: >-
          increase(raftplug_damage_found_total[6h]) > 0
          or (raftplug_damage_found_total > 0 unless raftplug_damage_found_total offset 6h)
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }}, group {{ $labels.group }}: stored data was damaged; check the disk"
      - alert: RaftplugScrubOverdue
        expr: time() - raftplug_scrub_timestamp_seconds > 2 * (raftplug_scrub_interval_seconds > 0)
        for: 3h # A new node, or one that was down, needs time to complete a scrub.
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} has completed no scrub in twice scrub_interval_ms; see its log"
      - alert: RaftplugGroupWaiting
        expr: max by (job, group) (raftplug_problem{code="group_waiting"}) == 1
        for: 20m # A rolling restart that adds a group takes a while.
        labels: {severity: warning}
        annotations:
          summary: "Group {{ $labels.group }} is configured but not bootstrapped; see raftplug status"
      - alert: RaftplugProblem # Covers all other problem codes, including those of plugins.
        expr: >-
          raftplug_problem{
            code!~"voter_dead|voter_unreachable",
            code!~"disk_full|disk_stuck|disk_read_only|diverged|entries_lost|group_failed|machine_differs|code_needed",
            code!~"connections_refused|redis_unreachable|redis_error|address_unreachable|service_down|certificate_expired",
            code!~"disk_nearly_full|certificate_expiring|reload_failed|backup_old|group_waiting|archive_failed|archive_gap"
          } == 1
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
