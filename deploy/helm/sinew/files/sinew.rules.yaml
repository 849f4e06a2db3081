# Alerts for Sinew: few, and each says what to do. They expect the members under jobs whose names contain "sinew".
# What the figures mean: docs/monitoring.md
groups:
  - name: sinew
    rules:
      # A target without an address, such as a pending pod, has no series at all. A job is remembered for a day.
      - alert: SinewClusterDown
        expr: >-
          (group by (job) (last_over_time(up{job=~".*sinew.*"}[1d])) unless on (job) (up{job=~".*sinew.*"} == 1))
            or on () absent(up{job=~".*sinew.*"})
        for: 3m
        labels:
          severity: critical
        annotations:
          summary: 'no member of {{ or $labels.job "any Sinew cluster" }} responds'
          description: >-
            The cluster is down, or Prometheus cannot find or reach it, and the other alerts cannot fire. Start the
            members. In Kubernetes, `kubectl describe pod` shows why a pod is pending.

      # The second condition finds a member without a target: the cluster has more members than the job has targets,
      # and none of those reaches all members.
      - alert: SinewMemberDown
        expr: >-
          up{job=~".*sinew.*"} == 0
            or (max by (job) (count by (job, instance) (etcd_network_active_peers))
              >= count by (job) (up{job=~".*sinew.*"}) and min by (job) (sinew_unreachable_members) > 0)
        for: 3m
        labels:
          severity: warning
        annotations:
          summary: >-
            {{ if $labels.instance }}{{ $labels.instance }} does not respond{{ else }}a member of {{ $labels.job }} has
            no target in Prometheus{{ end }}
          description: >-
            The cluster goes on while a majority of its members runs; `sinew status` says how many more it can lose.
            Start the member again, and read the last lines of its log if it does not stay up. If its disk is gone,
            replace the member. In Kubernetes, a pod that is pending has no target.

      - alert: SinewNoLeader
        expr: etcd_server_has_leader == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} knows no leader"
          description: >-
            Writes and linearizable reads fail there. If all members say so, a majority is down: start members until
            one is back. If a single one does, it cannot reach the others: check the network and its peer port.

      # Each member reports what it reaches itself. The minimum ignores a member that is cut off from the others.
      - alert: SinewPartitionUnavailable
        expr: min by (job) (sinew_partitions_unavailable) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $value }} partitions have lost their majority"
          description: >-
            Requests for their keys fail, and the other partitions keep serving. `sinew partition list` names them and
            `sinew node list` shows the unreachable nodes. Restart those nodes. If their data is lost, see
            `sinew partition recover` in docs/recovery.md; this is never repaired automatically.

      - alert: SinewPartitionUnderReplicated
        expr: min by (job) (sinew_partitions_under_replicated) > 0
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} partitions have too few reachable replicas"
          description: >-
            They tolerate fewer failures than they should, and have not been rebuilt. `sinew node list` shows what the
            cluster is waiting for. Restart the unreachable nodes, add a node, or run `sinew node resume`.

      - alert: SinewMovesStalled
        expr: min by (job) (sinew_partitions_moving) > 0
        for: 2h
        labels:
          severity: warning
        annotations:
          summary: "partitions have been moving for two hours"
          description: >-
            `sinew node list` shows the progress, and what the cluster is waiting for. Moves need reachable nodes with
            free quota, and must not be paused.

      - alert: SinewGrowthStopped
        expr: min by (job) (sinew_growth_stopped) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "a split or merge has stopped after repeated failures"
          description: >-
            The partitions keep serving. `sinew status` shows the reason, and how to resume or cancel the change.

      - alert: SinewPartitionNumbersRunningOut
        # The first condition ignores the splits of an initial load.
        expr: >-
          max by (job) (sinew_partition_numbers_used) > 2048
            and max by (job) (predict_linear(sinew_partition_numbers_used[7d], 180 * 86400)) >= 32767
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: "at the rate of the last week, the partition numbers for merges last less than 180 days"
          description: >-
            Partitions are then no longer merged. A larger `sinew partition auto --split-bytes` uses fewer numbers, and
            only a restore frees them: see docs/limits.md.

      - alert: SinewAlarm
        expr: max by (job, kind, member) (sinew_alarm) > 0
        labels:
          severity: critical
        annotations:
          summary: "alarm {{ $labels.kind }} is up for member {{ $labels.member }}"
          description: >-
            NOSPACE: the quota is used up or the disk is nearly full, and writes are refused; `sinew status` says which.
            `sinew top` shows which prefixes take the space; delete keys and compact history, or raise
            --quota-backend-bytes. CORRUPT: the member holds other data than the others, and nobody serves requests.
            Replace that member, then clear the alarm with `sinew alarm disarm`. If the member is 0, nobody knows which
            one is wrong: see docs/recovery.md.

      - alert: SinewQuotaNearlyUsed
        expr: etcd_mvcc_db_total_size_in_bytes > 0.8 * (etcd_server_quota_backend_bytes > 0)
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has used more than 80 % of its quota"
          description: >-
            At 100 % writes are refused. `sinew top` shows which prefixes take the space. Set
            --auto-compaction-retention if history is never compacted, delete keys, or raise --quota-backend-bytes.

      - alert: SinewDiskNearlyFull
        expr: sinew_disk_free_bytes < 0.1 * sinew_disk_size_bytes
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "less than 10 % is free on the disk for the {{ $labels.holds }} of {{ $labels.instance }}"
          description: >-
            When it is nearly full, all members refuse writes that need space. Free space on that disk, or make it
            larger. The quota does not help here: something else may fill the disk.

      - alert: SinewDiskSlow
        expr: histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket[5m])) > 0.1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "the log's disk of {{ $labels.instance }} takes more than 100 ms for a flush"
          description: >-
            Every write waits for such a flush on a majority. Look for other programs that write to the same disk, and
            give the log a disk of its own with --wal-dir.

      - alert: SinewRequestsSlow
        expr: rate(sinew_slow_requests_total[5m]) > 0.1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} answers requests slowly, {{ $value | humanize }} a second"
          description: >-
            The member's log has lines that begin with "slow request" and say where the time went. What each of their
            figures means is in docs/monitoring.md under "Why was this slow?".

      - alert: SinewWritesRefused
        expr: sum by (job, instance, reason) (rate(sinew_writes_refused_total{reason!~"invalid|limit"}[5m])) > 0.1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} refuses writes: {{ $labels.reason }}"
          description: >-
            no_space and corrupt: see the alert SinewAlarm. overloaded: more is asked than the cluster can do;
            `sinew top` shows by whom. no_leader: see SinewNoLeader and SinewLeaderUnstable. learner: clients ask a
            member that does not vote yet. too_large: a client writes more than --max-request-bytes at a time.
            member_missing: a write is to wait for all members, and one is down.

      - alert: SinewLeaderUnstable
        expr: increase(etcd_server_leader_changes_seen_total[15m]) >= 4
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} saw {{ $value | humanize }} changes of leader in 15 minutes"
          description: >-
            Requests wait during each. Usual causes are a slow disk (SinewDiskSlow), a network that loses packets
            (the dashboard shows round trips between members) and machines without processor time. If members are far from
            each other, raise --election-timeout on all of them.

      - alert: SinewClientsRefused
        expr: increase(sinew_client_connections_refused_total[5m]) > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has as many connections as it may have"
          description: >-
            New clients are turned away. `sinew top` shows who holds the connections. If they are all wanted, raise the
            limit of open files (LimitNOFILE=).

      - alert: SinewDataDamaged
        expr: sinew_data_damaged == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "The stored data of {{ $labels.instance }} is damaged"
          description: >-
            The member repairs it from the others if it can. `sinew status` says what is damaged, and what prevents a
            repair. Check the disk.

      - alert: SinewDutyFailing
        expr: sinew_duty_failing == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "the background duty {{ $labels.duty }} of {{ $labels.instance }} keeps failing"
          description: >-
            Requests may still succeed, but work such as compaction, scrubs or scheduled jobs is not done.
            `sinew status` and the log of the instance show the reason.

      - alert: SinewQueueTasksFailing
        expr: >-
          max by (job, queue) (sinew_queue_tasks{state="failed"} > 0 or sinew_queue_retrying_tasks > 0)
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "tasks of the queue {{ $labels.queue }} have failed, or keep being retried"
          description: >-
            `sinew queue status QUEUE` shows the most frequent errors, and `sinew queue tasks QUEUE --state retrying`
            the tasks. Failed tasks stay until they are retried or cancelled.

      - alert: SinewQueueWithoutWorkers
        expr: >-
          max by (job, queue) (sinew_queue_workers == 0 and sinew_queue_oldest_age_seconds > 30)
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "the queue {{ $labels.queue }} has ready tasks, and no worker"
          description: >-
            Start a worker, or look at the log of one that has ended. `sinew queue list` shows the workers of all
            queues.

      - alert: SinewLinkBroken
        expr: sinew_unreachable_members > 0 unless on (job) ALERTS{alertname="SinewMemberDown"}
        for: 3m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} cannot reach another member, although all of them run"
          description: >-
            `sinew status` names the link. Check the network, the firewall and the peer certificates.

      - alert: SinewCorruptionCheckIncomplete
        expr: increase(sinew_member_comparisons_incomplete_total[6h]) > 1 and increase(sinew_member_comparisons_total[6h]) == 0
        labels:
          severity: warning
        annotations:
          summary: "The corruption check of {{ $labels.instance }} leaves out members"
          description: >-
            Its log says which member was not compared, and why.

      # Lower the threshold if your certificates are valid for less than three weeks.
      - alert: SinewCertificateExpiring
        expr: sinew_certificate_expiry_timestamp_seconds - time() < 7 * 86400
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.file }} on {{ $labels.instance }} has expired, or expires within a week"
          description: >-
            New connections fail once the certificate has expired. Replace the file; the member reloads it without a
            restart.

      - alert: SinewPrefixQuotaNearlyUsed
        expr: >-
          max by (job, limit, resource)
            (sinew_limit_used{mode="enforce", resource=~"bytes|keys"} / sinew_limit_max) >= 0.8
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "limit {{ $labels.limit }} is at {{ $value | humanizePercentage }} of its {{ $labels.resource }}"
          description: >-
            At 100 %, new keys with its prefix are refused. `sinew limit list` shows the prefix. Delete keys, or raise
            the quota with `sinew limit set`.

      - alert: SinewLongTransactionWaits
        expr: sinew_txn_long_wait_seconds > 0
        for: 3m
        labels:
          severity: warning
        annotations:
          summary: "requests wait {{ $value | humanizeDuration }} for transactions on {{ $labels.instance }}"
          description: >-
            `sinew status` names the key, and `sinew txn list` the transactions. Restore any lost partition that they
            need, or let fewer clients write that key.

      - alert: SinewLimitRefusesRequests
        expr: sum by (job, limit) (rate(sinew_limit_refused_total{mode="enforce"}[5m])) > 0.1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "limit {{ $labels.limit }} refuses {{ $value | humanize }} requests per second"
          description: >-
            `sinew limit list` shows the limit, and `sinew top` the clients. Fix the client, or raise or remove the
            limit.

      - alert: SinewBackupBehind
        expr: min by (job, archive) (sinew_backup_lag_seconds) > 180
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: >-
            {{ if gt $value 0.0 }}the backup to {{ $labels.archive }} is {{ $value | humanizeDuration }}
            behind{{ else }}the backup of {{ $labels.job }} has reported no progress{{ end }}
          description: >-
            A disaster would lose the changes since then, and a compaction would leave a gap. Check `sinew backup run`
            and its log. If the backup is retired, run `sinew backup forget`.

      - alert: SinewBackupFailing
        expr: max by (job, archive) (sinew_backup_failing) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "a duty of the backup to {{ $labels.archive }} keeps failing"
          description: >-
            Changes may still be stored, but another duty fails, such as storing snapshots or deleting expired objects.
            `sinew status` shows the failure, and the log of `sinew backup run` has the details.

      - alert: SinewStandbyBehind
        expr: min by (job) (sinew_standby_lag_seconds) > 60
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: >-
            the standby {{ $labels.job }} {{ if gt $value 0.0 }}is {{ $value | humanizeDuration }} behind its
            source{{ else }}has reported no progress{{ end }}
          description: >-
            A promotion would lose the changes since then. Check `sinew migrate` and its log. If the source has
            compacted those changes, catch up from its archive. After a promotion, clear the chart's `standby.from`.

      - alert: SinewStandbyFailing
        expr: max by (job) (sinew_standby_failing) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "a duty of the import into the standby {{ $labels.job }} keeps failing"
          description: >-
            The standby may be incomplete even if its lag is small. `sinew status` on the standby shows the failure, and
            the log of `sinew migrate` has the details.

      - alert: SinewFenced
        expr: max by (job) (sinew_fenced) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }} is fenced for a switch, and refuses writes"
          description: >-
            If the standby has taken over, stop this cluster, which serves only old data. Otherwise repeat `sinew
            migrate --finish`, or cancel the switch with `sinew migrate --unfence-source`.
