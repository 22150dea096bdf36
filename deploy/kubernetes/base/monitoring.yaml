# Generated from the Helm chart by deploy/kubernetes/generate.py.
# For the Prometheus operator. Nodes, validators, provers and desks serve /metrics on their port `http`.
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: seriatim-workers
  labels:
    app.kubernetes.io/name: seriatim
spec:
  selector:
    matchExpressions:
      - {key: app.kubernetes.io/component, operator: In, values: [validator, prover, desk]}
  podMetricsEndpoints:
    - port: http
      interval: 15s
      relabelings:
        - sourceLabels: [__meta_kubernetes_pod_label_app_kubernetes_io_component]
          targetLabel: component
        - sourceLabels: [__meta_kubernetes_namespace]
          targetLabel: cluster
        # The pod's name stays the same when its address changes.
        - sourceLabels: [__meta_kubernetes_pod_name]
          targetLabel: instance
---
# The backup process serves its metrics without TLS.
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: seriatim-backups
  labels:
    app.kubernetes.io/name: seriatim
spec:
  selector:
    matchLabels: {app.kubernetes.io/component: backups}
  podMetricsEndpoints:
    - port: http
      interval: 15s
      relabelings:
        - sourceLabels: [__meta_kubernetes_pod_label_app_kubernetes_io_component]
          targetLabel: component
        - sourceLabels: [__meta_kubernetes_namespace]
          targetLabel: cluster
        # The pod's name stays the same when its address changes.
        - sourceLabels: [__meta_kubernetes_pod_name]
          targetLabel: instance
---
# The rules of deploy/observability/alerts.yml.
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: seriatim
  labels:
    app.kubernetes.io/name: seriatim
spec:
  groups:
    - name: seriatim
      rules:
        - alert: SeriatimNoLeader
          # see: [a lost majority](../runbooks/lost-majority.md)
          expr: max by (cluster) (seriatim_ready) == 0 or absent(seriatim_ready)
          for: 30s
          labels: {severity: critical}
          annotations:
            summary: No node is ready, usually because the cluster has lost quorum
            description: Settlement has stopped. Run `seriatim admin status` to find the missing nodes, then start them or repair the network. If all nodes are running, the status shows why they are not ready.
        - alert: SeriatimNodeDown
          # see: [members](../runbooks/members.md#replace-a-node)
          expr: up{component="node"} == 0
          for: 1m
          labels: {severity: critical}
          annotations:
            summary: "Node {{ $labels.instance }} is not responding"
            description: Another failure may cause a loss of quorum. Check the node's log and restart the node. If its disk is lost, replace the node using a new node id.
        - alert: SeriatimNodeMissing
          # see: [members](../runbooks/members.md)
          expr: count by (cluster) (up{component="node"}) < max by (cluster) (seriatim_raft_voters)
          for: 2m
          labels: {severity: critical}
          annotations:
            summary: Prometheus sees fewer nodes than the cluster has voters
            description: Another failure may cause a loss of quorum. Look for a node that is not running, such as an unschedulable pod, or that is missing from the scrape targets.
        - alert: SeriatimNodeNotReady
          # see: [health conditions](../operating/health.md#conditions)
          expr: seriatim_ready == 0
          for: 2m
          labels: {severity: warning}
          annotations:
            summary: "Node {{ $labels.instance }} is not ready"
            description: Check the node's /health/ready endpoint for the reason, such as no leader, stalled replication, a full disk or an expired TLS certificate.
        - alert: SeriatimCannotServe
          # see: [health conditions](../operating/health.md#conditions)
          expr: seriatim_health_condition{condition=~"certificate_expired|disk_full|disk_unwritable|replication_stalled|cannot_settle"} == 1
          for: 1m
          labels: {severity: critical}
          annotations:
            summary: "{{ $labels.instance }} cannot serve because of {{ $labels.condition }}"
            description: Check the process's /health/conditions endpoint or its log for the cause and the remedy.
        - alert: SeriatimProcessNotReady
          # see: [health conditions](../operating/health.md#conditions)
          expr: seriatim_health_condition{effect="not_ready", component!~"node|desk"} == 1
          for: 5m
          labels: {severity: warning}
          annotations:
            summary: "{{ $labels.instance }} is not ready because of {{ $labels.condition }}"
            description: A validator, prover or backup process is running but cannot do its work. Check its /health/conditions endpoint for the cause and the remedy.
        - alert: SeriatimHealthWarning
          # see: [health conditions](../operating/health.md#conditions)
          expr: seriatim_health_condition{effect="warning", condition!~"certificate_expiring|disk_low|snapshot_overdue|corrupt_tables|corrupt_log|suspect_disk|pruning_held_back|cannot_settle|disk_reserve|clock_step|log_time_ahead"} == 1
          for: 2m
          labels: {severity: warning}
          annotations:
            summary: "{{ $labels.instance }} reports {{ $labels.condition }}"
            description: The process is still serving requests. Check its /health/conditions endpoint or its log for the cause and the remedy.
        - alert: SeriatimCorruptionFound
          # see: [disk corruption](../runbooks/corruption.md#after-a-repair)
          expr: seriatim_corruption_findings > 0
          labels: {severity: warning}
          annotations:
            summary: "Node {{ $labels.instance }} has found corruption on its disk"
            description: Run `seriatim admin status` to see what was corrupt and whether it has been repaired. Check or replace the disk, then run `seriatim admin scrub --clear-warning`.
        - alert: SeriatimCorruptionNotRepaired
          # see: [disk corruption](../runbooks/corruption.md)
          expr: seriatim_corruption_unresolved > 0
          for: 15m
          labels: {severity: critical}
          annotations:
            summary: "Node {{ $labels.instance }} still has corrupt data"
            description: The cluster has one fewer healthy replica. Run `seriatim admin status` to see the repair's progress or what is blocking it. A node with a corrupt Raft log must be replaced.
        - alert: SeriatimScrubOverdue
          # see: [disk corruption](../runbooks/corruption.md#check-the-disks)
          expr: seriatim_scrub_age_seconds > 172800 or (seriatim_scrub_passes_total == 0 and time() - process_start_time_seconds > 172800)
          for: 10m
          labels: {severity: warning}
          annotations:
            summary: "Node {{ $labels.instance }} has not completed a scrub pass for two days"
            description: Corruption may go unnoticed. Check `--scrub-interval`, or raise `--scrub-bytes-per-second` for a large ledger.
        - alert: SeriatimDeskDown
          # see: [desk](../desk/operations.md#run-a-desk)
          expr: up{component="desk"} == 0
          for: 1m
          labels: {severity: critical}
          annotations:
            summary: "Desk {{ $labels.instance }} is not responding"
            description: The desk's users cannot settle, and queued instructions are not being processed. Check the desk's log and restart the desk.
        - alert: SeriatimDeskNotReady
          # see: [health conditions](../operating/health.md#conditions)
          expr: seriatim_health_ready{component="desk"} == 0
          for: 2m
          labels: {severity: critical}
          annotations:
            summary: "Desk {{ $labels.instance }} is not ready"
            description: Check the desk's /health/ready endpoint for the reason, such as an unreachable ledger or a full disk.
        - alert: SeriatimDeskErrors
          # see: [errors](errors.md)
          expr: sum by (cluster, instance) (rate(seriatim_desk_requests_total{status="5xx"}[5m])) > 0.05 * sum by (cluster, instance) (rate(seriatim_desk_requests_total[5m]))
          for: 5m
          labels: {severity: warning}
          annotations:
            summary: "More than 5 % of requests to desk {{ $labels.instance }} are failing"
            description: Check the desk's access log for the failed requests and their error codes. It is safe to resubmit instructions.
        - alert: SeriatimDeskRecoveryPending
          # see: [policy alerts](../desk/operations.md#policy-alerts)
          expr: seriatim_desk_pending_recoveries > 0
          labels: {severity: critical}
          annotations:
            summary: "A recovery will replace the keys of a party at desk {{ $labels.instance }}"
            description: The desk's log names the party. Unless its owner started the recovery, run `seriatim wallet policy veto` before the delay ends.
        - alert: SeriatimDeskPartyBlocked
          # see: [key rotation](../desk/operations.md#key-rotation)
          expr: seriatim_desk_blocked_parties > 0
          for: 2m
          labels: {severity: critical}
          annotations:
            summary: "Desk {{ $labels.instance }} cannot act for one of its parties"
            description: The desk's log names the party. Install its current party file and keys. If the owner did not rotate them, a key was stolen.
        - alert: SeriatimTwoLeadersInOneTerm
          expr: count_values by (cluster) ("term", seriatim_raft_term and on (instance) seriatim_raft_role{role="leader"} == 1) > 1
          labels: {severity: critical}
          annotations:
            summary: Two nodes claim leadership in the same Raft term
            description: This is a bug in Seriatim. Stop all clients, preserve all logs and disks, and report the bug.
        - alert: SeriatimHeadsDiverge
          expr: max by (cluster) (seriatim_head_log_time_seconds) - min by (cluster) (seriatim_head_log_time_seconds) > 60
          for: 2m
          labels: {severity: warning}
          annotations:
            summary: A node is more than a minute behind the others
            description: Reads with local consistency return stale data on that node. Check its disk, CPU and network.
        - alert: SeriatimHeadUnsigned
          expr: seriatim_head_signatures * 2 <= seriatim_raft_voters and seriatim_head_batch > 0
          for: 2m
          labels: {severity: warning}
          annotations:
            summary: "The latest signed head on {{ $labels.instance }} is not signed by a majority of nodes"
            description: Third parties cannot rely on new receipts until a majority signs again. Check which nodes are down or lagging.
        - alert: SeriatimRefusing
          # see: [capacity](../operating/capacity.md)
          expr: rate(seriatim_gateway_overloaded_total[2m]) > 0
          for: 5m
          labels: {severity: warning}
          annotations:
            summary: "Node {{ $labels.instance }} is refusing transactions because its queue is full"
            description: Clients are submitting faster than the cluster can settle. If the validators are busy, add more. Otherwise, the nodes' ordering throughput is the bottleneck.
        - alert: SeriatimUnknownOutcomes
          expr: increase(seriatim_gateway_answers_total{answer="unknown"}[10m]) > 0
          labels: {severity: warning}
          annotations:
            summary: "Node {{ $labels.instance }} returned unknown outcomes to clients"
            description: No data is lost, and clients can look up each outcome by transaction id. Check for a leader election or a network fault.
        - alert: SeriatimNoValidator
          # see: [key rotation](../runbooks/key-rotation.md#what-can-go-wrong)
          expr: seriatim_validators_required unless on (instance) seriatim_validator_state{state="healthy"}
          for: 2m
          labels: {severity: warning}
          annotations:
            summary: "Node {{ $labels.instance }} has no healthy validator"
            description: Start the validators. Meanwhile, nodes whose keys are in the validator set validate transactions for themselves and for each other, which reduces throughput. If there are fewer such nodes than required validator certificates, no transactions are accepted.
        - alert: SeriatimRestoreAwaitsGovernors
          # see: [restore](../runbooks/backup-and-restore.md#restore-a-ledger-with-governors)
          expr: max by (cluster) (seriatim_restore_awaits_governors) == 1
          for: 1m
          labels: {severity: critical}
          annotations:
            summary: A restored ledger is waiting for its governors' approval
            description: Settlement is blocked until the governors sign the change prepared by `seriatim admin approve-restore`. If the restore was not planned, find out who performed it.
        - alert: SeriatimRecoveryPending
          # see: [key recovery](../applications/keys.md#recover-from-a-lost-key)
          expr: max by (cluster) (seriatim_policy_recoveries_pending) > 0
          labels: {severity: warning}
          annotations:
            summary: A recovery will replace the keys of a party
            description: Run `seriatim wallet policy check` for your participants' parties, and notify the owner. Unless the owner started the recovery, it must veto before the delay ends.
        - alert: SeriatimValidatorConvicted
          # see: [key rotation](../runbooks/key-rotation.md#replace-a-stolen-key)
          expr: increase(seriatim_pool_convictions_total[10m]) > 0
          labels: {severity: critical}
          annotations:
            summary: A validator certified an incorrect validation result
            description: Find the validator's key in the log of {{ $labels.instance }}, and remove the key from the validator set.
        - alert: SeriatimProverAlarm
          # see: [proof alarms](../runbooks/proof-alarms.md)
          expr: max by (key) (seriatim_prover_alarm) == 1
          labels: {severity: critical}
          annotations:
            summary: "Prover {{ $labels.key }} raised an alarm"
            description: The prover refuted a batch, could not decide a batch, or contradicts the ledger or another prover. Run `seriatim admin status` to see the reason and the first affected batch. Preserve the evidence that the prover wrote.
        - alert: SeriatimProverStuck
          # see: [backup and restore](../runbooks/backup-and-restore.md#6-start-validators-and-provers)
          expr: seriatim_proof_stuck == 1
          for: 1m
          labels: {severity: warning}
          annotations:
            summary: "Prover {{ $labels.instance }} is stuck"
            description: The prover has stopped proving batches. Check its log for the reason.
        - alert: SeriatimProofLags
          # see: [proof alarms](../runbooks/proof-alarms.md)
          expr: max by (cluster) (seriatim_oldest_unattested_age_seconds) > 300
          for: 5m
          labels: {severity: warning}
          annotations:
            summary: A batch has been waiting for attestation for more than 5 minutes
            description: Check that the required provers are running and have enough CPU and disk space.
        - alert: SeriatimProofGap
          # see: [proof gaps](../runbooks/proof-gaps.md)
          expr: max by (cluster) (seriatim_proof_gap_batches) > 0
          for: 5m
          labels: {severity: warning}
          annotations:
            summary: Batches were skipped or pruned without proofs
            description: Attestation and pruning cannot pass the gap. Run `seriatim admin status` to see its batches, and check the provers' logs.
        - alert: SeriatimArchiveLags
          # see: [archive](../runbooks/archive.md#override-the-wait)
          expr: max by (cluster) (seriatim_oldest_unarchived_age_seconds) > 300
          for: 5m
          labels: {severity: warning}
          annotations:
            summary: A batch has been waiting for the archive for more than 5 minutes
            description: Check that the backup process is running with `--keep-log`, and can write to its repository.
        - alert: SeriatimPruningHeldBack
          # see: [pruning](../runbooks/pruning.md#pruning-waits-for-provers)
          expr: max by (cluster) (seriatim_pruning_held_back_batches) > 0
          for: 5m
          labels: {severity: warning}
          annotations:
            summary: Pruning is waiting for the provers or the archive, and disk usage is growing
            description: Nodes retain unattested or unarchived batches beyond the retention period. `seriatim admin status` names the cause, and the override to use if the disks would fill first.
        - alert: SeriatimWorkerDown
          expr: up{component=~"validator|prover"} == 0
          for: 5m
          labels: {severity: warning}
          annotations:
            summary: "The {{ $labels.component }} {{ $labels.instance }} is not responding"
            description: Restart the process. Settlement continues while other validators are running. Without a prover, new batches remain unproved.
        - alert: SeriatimSlowAnswers
          expr: histogram_quantile(0.99, sum by (cluster, le) (rate(seriatim_stage_seconds_bucket{stage="response"}[5m]))) > 2
          for: 5m
          labels: {severity: warning}
          annotations:
            summary: The p99 response time is above two seconds
            description: The settlement dashboard shows which stage is slow.
        - alert: SeriatimSlowLog
          expr: histogram_quantile(0.99, sum by (cluster, instance, le) (rate(seriatim_log_sync_seconds_bucket[5m]))) > 0.25
          for: 5m
          labels: {severity: warning}
          annotations:
            summary: "Raft log writes on {{ $labels.instance }} are slow"
            description: Every commit waits for a disk sync on a majority of nodes. Check whether this disk is failing or another program is using it.
        - alert: SeriatimOrderWaitsForDisk
          expr: seriatim_overlay_fill_ratio > 2
          for: 1m
          labels: {severity: warning}
          annotations:
            summary: "The disk of {{ $labels.instance }} cannot keep up with the ledger"
            description: Changes are accumulating in memory faster than the node can flush them. When they reach 2.2 times the flush threshold, the node stops applying log entries until the disk catches up. Raise `--write-bytes-per-second` or use a faster disk.
        - alert: SeriatimDiskFills
          # see: [full disks](../runbooks/full-disks.md)
          expr: seriatim_disk_available_bytes < 0.15 * seriatim_disk_capacity_bytes
          for: 5m
          labels: {severity: warning}
          annotations:
            summary: "The disk of {{ $labels.instance }} is nearly full"
            description: Free some space or enlarge the disk. All nodes fill up together because they store the same data, and then refuse submissions. You can also prune their history with `seriatim admin keep-history`.
        - alert: SeriatimDiskReserve
          # see: [full disks](../runbooks/full-disks.md#make-room)
          expr: seriatim_health_condition{condition="disk_reserve"} == 1
          for: 1m
          labels: {severity: critical}
          annotations:
            summary: "Node {{ $labels.instance }} is short of disk space, or refuses submissions because other nodes are"
            description: Enlarge the volumes or free some space. Settlement stops while the voters with room are no majority, and resumes by itself.
        - alert: SeriatimClockStep
          # see: [wrong clocks](../runbooks/clocks.md#the-clocks-have-stepped)
          expr: seriatim_health_condition{condition="clock_step"} == 1
          labels: {severity: critical}
          annotations:
            summary: "The clock of {{ $labels.instance }} has stepped by more than 45 minutes"
            description: Log time ignores the step for 15 minutes, and then follows it irreversibly if most clocks agree. If the new time is wrong, correct the clocks before then.
        - alert: SeriatimLogTimeAhead
          # see: [wrong clocks](../runbooks/clocks.md#log-time-is-ahead-of-the-clocks)
          expr: seriatim_health_condition{condition="log_time_ahead"} == 1
          for: 1m
          labels: {severity: warning}
          annotations:
            summary: "Log time is ahead of the clock of {{ $labels.instance }}"
            description: Correct the clock if it is wrong. Otherwise, give every client the endpoints of at least two nodes, so that it can follow log time.
        - alert: SeriatimClockWrong
          expr: seriatim_clock_deviation_seconds > 1
          for: 2m
          labels: {severity: warning}
          annotations:
            summary: "The clock of {{ $labels.instance }} is more than a second off"
            description: Synchronise the clock with a time server. Log time follows the median of the nodes' clocks, so nothing expires early while most clocks are correct.
        - alert: SeriatimOrderedInVain
          # see: [strategies](../applications/strategies.md)
          expr: max by (cluster) (rate(seriatim_ordered_transactions_total{outcome="rejected"}[10m])) > 0.25 * max by (cluster) (rate(seriatim_ordered_transactions_total{outcome="committed"}[10m]))
          for: 10m
          labels: {severity: warning}
          annotations:
            summary: More than 20 % of ordered transactions are being rejected
            description: Transactions are conflicting with each other. The contention dashboard shows what they are competing for.
        - alert: SeriatimCertificateExpires
          # see: [security](../operating/security.md#renew-certificates)
          expr: seriatim_certificate_expiry_timestamp_seconds > 0 and seriatim_certificate_expiry_timestamp_seconds - time() < 7 * 86400
          for: 5m
          labels: {severity: warning}
          annotations:
            summary: "The TLS certificate of {{ $labels.instance }}, or a CA in its chain, has expired or expires within a week"
            description: Renew the certificate that /health/conditions reports. With an expired certificate, the process can neither accept nor open connections.
        - alert: SeriatimCertificateRefused
          # see: [security](../operating/security.md#renew-certificates)
          expr: increase(seriatim_certificate_reloads_total{result="refused"}[1h]) > 0
          for: 1m
          labels: {severity: warning}
          annotations:
            summary: "{{ $labels.instance }} could not load its new TLS certificate"
            description: The old certificate remains in use. Check the process's log to see what is wrong with the new files.
        - alert: SeriatimRevocationListsDiffer
          # see: [revocation lists](../operating/admission.md#revocation-lists)
          expr: count by (cluster) (count by (cluster, list) (seriatim_revoked_certificates)) > 1
          for: 10m
          labels: {severity: warning}
          annotations:
            summary: The processes use different revocation lists
            description: Some processes still accept a revoked certificate. Find them by the label `list` of seriatim_revoked_certificates, and install the newest list.
        - alert: SeriatimBackupOld
          # see: [continuous backups](../runbooks/backup-and-restore.md#back-up-continuously)
          expr: time() - max by (cluster, part) (last_over_time(seriatim_backup_success_timestamp_seconds[7d])) > 2 * max by (cluster, part) (last_over_time(seriatim_backup_interval_seconds[7d])) + 300
          for: 5m
          labels: {severity: warning}
          annotations:
            summary: "The last successful {{ $labels.part }} backup is older than twice the backup interval"
            description: Check that `seriatim backups run` is running, and look for errors in its log.
        - alert: SeriatimBackupMissing
          # see: [continuous backups](../runbooks/backup-and-restore.md#monitor-the-repository)
          # Based on the nodes' series, which exist without a backup process. A node forgets the last report when it restarts.
          expr: max by (cluster) (seriatim_backup_reported_timestamp_seconds) unless on (cluster) (((max_over_time(seriatim_backup_reported_timestamp_seconds[2d]) or seriatim_backup_success_timestamp_seconds) > 0) > time() - 172800)
          for: 15m
          labels: {severity: warning}
          annotations:
            summary: The ledger has never been backed up, or not in the last two days
            description: If a majority of the nodes lose their disks, everything since the last backup is lost. Start `seriatim backups run`, or check its log if it is running. Backups taken with `seriatim admin backup` do not count.
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: seriatim-nodes
  labels:
    app.kubernetes.io/name: seriatim
spec:
  selector:
    matchLabels: {app.kubernetes.io/component: node}
  endpoints:
    - port: http
      interval: 15s
      relabelings:
        - sourceLabels: [__meta_kubernetes_pod_label_app_kubernetes_io_component]
          targetLabel: component
        - sourceLabels: [__meta_kubernetes_namespace]
          targetLabel: cluster
        # The pod's name stays the same when its address changes.
        - sourceLabels: [__meta_kubernetes_pod_name]
          targetLabel: instance
