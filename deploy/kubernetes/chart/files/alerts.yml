# Copied from deploy/observability by deploy/kubernetes/generate.py.
# Everything that an operator has to look into. deploy/compose mounts this file, and deploy/kubernetes/test checks that the
# PrometheusRule of deploy/kubernetes equals it. docs/reference/alerts.md is generated from it, with the links behind `see:`.
groups:
  - name: seriatim
    rules:
      - alert: SeriatimNoLeader
        # see: [members](../runbooks/members.md#if-a-majority-is-lost)
        expr: max by (cluster) (seriatim_ready) == 0 or absent(seriatim_ready)
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: No node is ready, usually because no leader has a majority
          description: Nothing settles. Find the missing nodes with `seriatim admin status`. Start them, or repair the network between them. If all are running, the status shows why they are not ready.
      - alert: SeriatimNodeDown
        # see: [members](../runbooks/members.md#replace-a-lost-disk)
        expr: up{component="node"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Node {{ $labels.instance }} does not answer"
          description: Another loss may cost the majority. Read the node's log and start the node again. If its disk is lost, replace it by a node with a new number.
      - alert: SeriatimNodeMissing
        # see: [members](../runbooks/members.md)
        expr: count by (cluster) (up{component="node"}) < max by (cluster) (seriatim_raft_voters)
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: Fewer nodes are running than have a vote
          description: Another loss may cost the majority. A node has no process, such as a pod that no machine has room for, or Prometheus does not scrape it.
      - alert: SeriatimNodeNotReady
        # see: [health conditions](../operating/health.md#conditions)
        expr: seriatim_ready == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.instance }} is not ready"
          description: Its /health/ready endpoint gives the reason, such as no leader, stalled replication, a full disk or an expired certificate.
      - alert: SeriatimCannotServe
        # see: [health conditions](../operating/health.md#conditions)
        expr: seriatim_health_condition{condition=~"certificate_expired|disk_full|disk_unwritable|replication_stalled"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot serve because of {{ $labels.condition }}"
          description: Its /health/conditions endpoint and its log give the cause and the remedy.
      - alert: SeriatimProcessNotReady
        # see: [health conditions](../operating/health.md#conditions)
        expr: seriatim_health_condition{effect="not_ready", component!~"node|desk"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is not ready because of {{ $labels.condition }}"
          description: A validator, prover or backup process is running but cannot work. Its /health/conditions endpoint gives the cause and the remedy.
      - alert: SeriatimHealthWarning
        # see: [health conditions](../operating/health.md#conditions)
        expr: seriatim_health_condition{effect="warning", condition!~"certificate_expiring|disk_low|snapshot_overdue|corrupt_tables|corrupt_log|suspect_disk"} == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} reports {{ $labels.condition }}"
          description: The process still serves. Its /health/conditions endpoint and its log give the cause and the remedy.
      - alert: SeriatimCorruptionFound
        # see: [disk corruption](../runbooks/corruption.md#after-a-repair)
        expr: seriatim_corruption_findings > 0
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.instance }} has found corruption on its disk"
          description: "`seriatim admin status` shows the finding, and whether it is repaired. Check or replace the disk, then run `seriatim admin scrub --clear-warning`."
      - alert: SeriatimCorruptionNotRepaired
        # see: [disk corruption](../runbooks/corruption.md)
        expr: seriatim_corruption_unresolved > 0
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: "Node {{ $labels.instance }} still has corrupt data"
          description: The cluster has one healthy copy fewer. `seriatim admin status` shows the progress of the repair, or what it waits for. A node with a corrupt log has to be replaced.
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
          summary: "Desk {{ $labels.instance }} does not answer"
          description: Its users cannot settle, and its queued instructions wait. Read its log and start it again.
      - alert: SeriatimDeskNotReady
        # see: [health conditions](../operating/health.md#conditions)
        expr: seriatim_health_ready{component="desk"} == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Desk {{ $labels.instance }} is not ready"
          description: Its /health/ready endpoint gives the reason, such as an unreachable ledger or a full disk.
      - alert: SeriatimDeskErrors
        # see: [errors](errors.md)
        expr: sum by (cluster, instance) (rate(seriatim_desk_requests_total{status="5xx"}[5m])) > 0.05 * sum by (cluster, instance) (rate(seriatim_desk_requests_total[5m]))
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Desk {{ $labels.instance }} fails more than 5 % of its requests"
          description: Its access log has the failed requests and their error codes. Instructions are safe to send again.
      - alert: SeriatimTwoLeadersInOneTerm
        expr: count_values by (cluster) ("term", seriatim_raft_term and on (instance) seriatim_raft_role{role="leader"} == 1) > 1
        labels: {severity: critical}
        annotations:
          summary: Two leaders in one term
          description: This is a bug in Seriatim. Stop all clients, keep all logs and disks, and report it.
      - alert: SeriatimHeadsDiverge
        expr: max by (cluster) (seriatim_head_log_time_seconds) - min by (cluster) (seriatim_head_log_time_seconds) > 60
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: A node is more than a minute behind the others
          description: Reads with local consistency are old there. Check the node's disk, processor and network.
      - alert: SeriatimHeadUnsigned
        expr: seriatim_head_signatures * 2 <= seriatim_raft_voters and seriatim_head_batch > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "The newest signed head on {{ $labels.instance }} lacks a majority of signatures"
          description: New receipts prove nothing to outsiders until a majority signs again. Check which nodes are down or lagging.
      - alert: SeriatimRefusing
        # see: [capacity](../operating/capacity.md)
        expr: rate(seriatim_gateway_overloaded_total[2m]) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.instance }} refuses transactions because its queue is full"
          description: Clients submit more than the cluster settles. If the validators are busy, add some. Otherwise ordering is the limit.
      - alert: SeriatimUnknownOutcomes
        expr: increase(seriatim_gateway_answers_total{answer="unknown"}[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.instance }} could not tell clients an outcome"
          description: Nothing is lost, because clients can look the transaction up by its id. Look for an election or a network fault.
      - alert: SeriatimNoValidator
        # see: [key rotation](../runbooks/key-rotation.md#what-can-go-wrong)
        expr: seriatim_validators_required unless on (instance) seriatim_validator_state{state="healthy"}
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.instance }} has no healthy validator"
          description: Start validators. Until then, nodes whose keys are validators check transactions themselves, at the cost of throughput. Without such nodes, or if two certificates are required, nothing is accepted.
      - alert: SeriatimRestoreAwaitsGovernors
        # see: [restore](../runbooks/backup-and-restore.md#restore-a-ledger-with-governors)
        expr: max by (cluster) (seriatim_restore_awaits_governors) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: A restored ledger waits for its governors
          description: Nothing settles until they sign what `seriatim admin approve-restore` prepares. If nobody meant to restore the ledger, find out who did.
      - alert: SeriatimValidatorConvicted
        # see: [key rotation](../runbooks/key-rotation.md#replace-a-stolen-key)
        expr: increase(seriatim_pool_convictions_total[10m]) > 0
        labels: {severity: critical}
        annotations:
          summary: A validator signed something false
          description: Remove its key from the validator set. The log of {{ $labels.instance }} names the key.
      - alert: SeriatimProverAlarm
        # see: [proofs](../concepts/proofs.md#alarms)
        expr: max by (key) (seriatim_prover_alarm) == 1
        labels: {severity: critical}
        annotations:
          summary: "Prover {{ $labels.key }} raised an alarm"
          description: "It refuted a batch, or it contradicts the ledger or another prover. `seriatim admin status` shows the reason and the first batch. Keep the evidence that the prover wrote."
      - alert: SeriatimProverStuck
        # see: [backup and restore](../runbooks/backup-and-restore.md#6-start-validators-and-provers)
        expr: seriatim_proof_stuck == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Prover {{ $labels.instance }} is stuck"
          description: It has stopped proving. Its log says why.
      - alert: SeriatimProofLags
        # see: [capacity](../operating/capacity.md)
        expr: max by (cluster) (seriatim_head_batch) - max by (cluster) (seriatim_attested_batch) > 10000 and count by (cluster) (seriatim_prover_alarm) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: More than 10,000 batches wait for their proof
          description: Check that all provers are running and have enough processor time and disk space.
      - alert: SeriatimWorkerDown
        expr: up{component=~"validator|prover"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The {{ $labels.component }} {{ $labels.instance }} does not answer"
          description: Start it again. Settlement continues while other validators are running. Without a prover, batches wait for their proof.
      - alert: SeriatimSlowAnswers
        expr: histogram_quantile(0.99, sum by (cluster, le) (rate(seriatim_stage_seconds_bucket{stage="response"}[5m]))) > 2
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: One response in a hundred takes longer than two seconds
          description: The settlement dashboard shows which stage is slow.
      - alert: SeriatimSlowLog
        expr: histogram_quantile(0.99, sum by (cluster, instance, le) (rate(seriatim_log_sync_seconds_bucket[5m]))) > 0.25
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Writing to the log of {{ $labels.instance }} is slow"
          description: Every commit waits for the disks of a majority. Check whether another program uses this disk, or whether it is failing.
      - alert: SeriatimOrderWaitsForDisk
        expr: seriatim_overlay_fill_ratio > 2
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} cannot keep up with the ledger"
          description: Changes arrive in memory faster than the node writes them to disk. At a fill ratio of 2.2, it stops applying until the disk has caught up.
      - alert: SeriatimDiskFills
        # see: [pruning](../runbooks/pruning.md)
        expr: seriatim_disk_available_bytes < 0.15 * seriatim_disk_capacity_bytes
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} is nearly full"
          description: Free some space or enlarge the disk. All nodes store the same data, so their disks fill at the same time, and a full disk stops its node. For nodes, you can also limit the history with `seriatim admin keep-history` while a majority is still running.
      - alert: SeriatimClockWrong
        expr: seriatim_clock_deviation_seconds > 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "The clock of {{ $labels.instance }} is more than a second off"
          description: Synchronize it with a time server. Log time follows the median of all clocks, so nothing expires early while most of them are right.
      - alert: SeriatimOrderedInVain
        # see: [strategies](../applications/strategies.md)
        expr: max by (cluster) (rate(seriatim_ordered_transactions_total{outcome="rejected"}[10m])) > 0.25 * max by (cluster) (rate(seriatim_ordered_transactions_total{outcome="committed"}[10m]))
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: More than a fifth of the ordered transactions is rejected
          description: They lose races against other transactions. The contention dashboard shows what they compete for.
      - alert: SeriatimCertificateExpires
        # see: [security](../operating/security.md#renew-certificates)
        expr: seriatim_certificate_expiry_timestamp_seconds > 0 and seriatim_certificate_expiry_timestamp_seconds - time() < 7 * 86400
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The certificate of {{ $labels.instance }}, or a CA in its chain, expires within a week, or has expired"
          description: Renew the certificate that /health/conditions names. With an expired certificate, the process can neither accept nor make connections.
      - alert: SeriatimCertificateRefused
        # see: [security](../operating/security.md#renew-certificates)
        expr: increase(seriatim_certificate_reloads_total{result="refused"}[1h]) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} refused its new certificate files"
          description: The old certificate stays in use. The log says what is wrong with the new files.
      - alert: SeriatimBackupOld
        # see: [continuous backups](../runbooks/backup-and-restore.md#back-up-continuously)
        expr: time() - max by (cluster, part) (last_over_time(seriatim_backup_success_timestamp_seconds[7d])) > 2 * max by (cluster, part) (last_over_time(seriatim_backup_interval_seconds[7d])) + 300
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The last good backup of the {{ $labels.part }} is older than twice its interval"
          description: Check that `seriatim backups run` is running. Its log says why backups fail.
