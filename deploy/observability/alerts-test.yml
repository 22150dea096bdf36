# promtool test rules deploy/observability/alerts-test.yml
rule_files: [alerts.yml]
evaluation_interval: 15s

tests:
  - name: a cluster that is well
    interval: 15s
    input_series:
      - {series: 'up{component="node", instance="a", cluster="c"}', values: 1x40}
      - {series: 'up{component="node", instance="b", cluster="c"}', values: 1x40}
      - {series: 'up{component="node", instance="c", cluster="c"}', values: 1x40}
      - {series: 'seriatim_ready{instance="a", cluster="c"}', values: 1x40}
      - {series: 'seriatim_ready{instance="b", cluster="c"}', values: 1x40}
      - {series: 'seriatim_raft_term{instance="a", cluster="c"}', values: 7x40}
      - {series: 'seriatim_raft_term{instance="b", cluster="c"}', values: 7x40}
      - {series: 'seriatim_raft_role{role="leader", instance="a", cluster="c"}', values: 1x40}
      - {series: 'seriatim_raft_role{role="leader", instance="b", cluster="c"}', values: 0x40}
      - {series: 'seriatim_raft_voters{instance="a", cluster="c"}', values: 3x40}
      - {series: 'seriatim_head_batch{instance="a", cluster="c"}', values: 100+10x40}
      - {series: 'seriatim_head_batch{instance="b", cluster="c"}', values: 95+10x40}
      - {series: 'seriatim_head_log_time_seconds{instance="a", cluster="c"}', values: 1000015+15x40}
      - {series: 'seriatim_head_log_time_seconds{instance="b", cluster="c"}', values: 1000000+15x40}
      - {series: 'seriatim_head_signatures{instance="a", cluster="c"}', values: 2x40}
      - {series: 'seriatim_attested_batch{instance="a", cluster="c"}', values: 90+10x40}
      - {series: 'seriatim_oldest_unarchived_age_seconds{instance="a", cluster="c"}', values: 1x40}
      - {series: 'seriatim_oldest_unattested_age_seconds{instance="a", cluster="c"}', values: 1x40}
      - {series: 'seriatim_proof_gap_batches{instance="a", cluster="c"}', values: 0x40}
      - {series: 'seriatim_pruning_held_back_batches{instance="a", cluster="c"}', values: 0x40}
      - {series: 'seriatim_provers_required{instance="a", cluster="c"}', values: 1x40}
      - {series: 'seriatim_prover_alarm{key="k", instance="a", cluster="c"}', values: 0x40}
      - {series: 'seriatim_proof_stuck{instance="p", cluster="c"}', values: 0x40}
      - {series: 'seriatim_validators_required{instance="a", cluster="c"}', values: 1x40}
      - {series: 'seriatim_validator_state{state="healthy", address="v:1", instance="a", cluster="c"}', values: 1x40}
      - {series: 'seriatim_gateway_overloaded_total{instance="a", cluster="c"}', values: 5x40}
      - {series: 'seriatim_gateway_answers_total{answer="unknown", instance="a", cluster="c"}', values: 2x40}
      - {series: 'seriatim_policy_recoveries_pending{instance="a", cluster="c"}', values: 0x40}
      - {series: 'seriatim_pool_convictions_total{instance="a", cluster="c"}', values: 0x40}
      - {series: 'up{component="validator", instance="v", cluster="c"}', values: 1x40}
      - {series: 'seriatim_stage_seconds_bucket{stage="response", le="0.1", instance="a", cluster="c"}', values: 0+150x40}
      - {series: 'seriatim_stage_seconds_bucket{stage="response", le="+Inf", instance="a", cluster="c"}', values: 0+150x40}
      - {series: 'seriatim_log_sync_seconds_bucket{le="0.005", instance="a", cluster="c"}', values: 0+150x40}
      - {series: 'seriatim_log_sync_seconds_bucket{le="+Inf", instance="a", cluster="c"}', values: 0+150x40}
      - {series: 'seriatim_overlay_fill_ratio{instance="a", cluster="c"}', values: 1.2x40}
      - {series: 'seriatim_disk_available_bytes{instance="a", cluster="c"}', values: 40x40}
      - {series: 'seriatim_disk_capacity_bytes{instance="a", cluster="c"}', values: 100x40}
      - {series: 'seriatim_clock_deviation_seconds{instance="a", cluster="c"}', values: 0.4x40}
      - {series: 'seriatim_ordered_transactions_total{outcome="committed", instance="a", cluster="c"}', values: 0+100x40}
      - {series: 'seriatim_ordered_transactions_total{outcome="rejected", instance="a", cluster="c"}', values: 0+5x40}
      - {series: 'seriatim_certificate_expiry_timestamp_seconds{instance="a", cluster="c"}', values: 8640000x40}
      - {series: 'seriatim_certificate_expiry_timestamp_seconds{instance="unsecured", cluster="c"}', values: 0x40}
      - {series: 'seriatim_certificate_reloads_total{result="used", instance="a", cluster="c"}', values: 0x20 1x20}
      - {series: 'seriatim_certificate_reloads_total{result="refused", instance="a", cluster="c"}', values: 1x40}
    alert_rule_test:
      - {eval_time: 8m, alertname: SeriatimNoLeader}
      - {eval_time: 8m, alertname: SeriatimNodeDown}
      - {eval_time: 8m, alertname: SeriatimNodeMissing}
      - {eval_time: 8m, alertname: SeriatimNodeNotReady}
      - {eval_time: 8m, alertname: SeriatimTwoLeadersInOneTerm}
      - {eval_time: 8m, alertname: SeriatimHeadsDiverge}
      - {eval_time: 8m, alertname: SeriatimHeadUnsigned}
      - {eval_time: 8m, alertname: SeriatimRefusing}
      - {eval_time: 8m, alertname: SeriatimUnknownOutcomes}
      - {eval_time: 8m, alertname: SeriatimNoValidator}
      - {eval_time: 8m, alertname: SeriatimRecoveryPending}
      - {eval_time: 8m, alertname: SeriatimValidatorConvicted}
      - {eval_time: 8m, alertname: SeriatimProverAlarm}
      - {eval_time: 8m, alertname: SeriatimProverStuck}
      - {eval_time: 8m, alertname: SeriatimProofLags}
      - {eval_time: 8m, alertname: SeriatimProofGap}
      - {eval_time: 8m, alertname: SeriatimArchiveLags}
      - {eval_time: 8m, alertname: SeriatimPruningHeldBack}
      - {eval_time: 8m, alertname: SeriatimWorkerDown}
      - {eval_time: 8m, alertname: SeriatimSlowAnswers}
      - {eval_time: 8m, alertname: SeriatimSlowLog}
      - {eval_time: 8m, alertname: SeriatimOrderWaitsForDisk}
      - {eval_time: 8m, alertname: SeriatimDiskFills}
      - {eval_time: 8m, alertname: SeriatimClockWrong}
      - {eval_time: 8m, alertname: SeriatimOrderedInVain}
      - {eval_time: 8m, alertname: SeriatimCertificateExpires}
      - {eval_time: 8m, alertname: SeriatimCertificateRefused}

  - name: a cluster where everything is wrong
    interval: 15s
    input_series:
      - {series: 'up{component="node", instance="a", cluster="c"}', values: 0x80}
      - {series: 'seriatim_ready{instance="a", cluster="c"}', values: 0x80}
      - {series: 'seriatim_raft_term{instance="a", cluster="c"}', values: 7x80}
      - {series: 'seriatim_raft_term{instance="b", cluster="c"}', values: 7x80}
      - {series: 'seriatim_raft_role{role="leader", instance="a", cluster="c"}', values: 1x80}
      - {series: 'seriatim_raft_role{role="leader", instance="b", cluster="c"}', values: 1x80}
      - {series: 'seriatim_raft_voters{instance="a", cluster="c"}', values: 3x80}
      - {series: 'seriatim_head_batch{instance="a", cluster="c"}', values: 90000x80}
      - {series: 'seriatim_head_batch{instance="b", cluster="c"}', values: 100x80}
      - {series: 'seriatim_head_log_time_seconds{instance="a", cluster="c"}', values: 1000000+15x80}
      - {series: 'seriatim_head_log_time_seconds{instance="b", cluster="c"}', values: 1000000x80}
      - {series: 'seriatim_head_signatures{instance="a", cluster="c"}', values: 1x80}
      - {series: 'seriatim_attested_batch{instance="a", cluster="c"}', values: 90x80}
      - {series: 'seriatim_oldest_unarchived_age_seconds{instance="a", cluster="c"}', values: 300+15x80}
      - {series: 'seriatim_oldest_unattested_age_seconds{instance="a", cluster="c"}', values: 300+15x80}
      - {series: 'seriatim_proof_gap_batches{instance="a", cluster="c"}', values: 1+10x80}
      - {series: 'seriatim_pruning_held_back_batches{instance="a", cluster="c"}', values: 1+10x80}
      - {series: 'seriatim_provers_required{instance="a", cluster="c"}', values: 1x80}
      - {series: 'seriatim_prover_alarm{key="k", instance="a", cluster="c"}', values: 1x80}
      - {series: 'seriatim_proof_stuck{instance="p", cluster="c"}', values: 1x80}
      - {series: 'seriatim_validators_required{instance="a", cluster="c"}', values: 1x80}
      - {series: 'seriatim_validator_state{state="probation", address="v:1", instance="a", cluster="c"}', values: 1x80}
      - {series: 'seriatim_gateway_overloaded_total{instance="a", cluster="c"}', values: 5+5x80}
      - {series: 'seriatim_gateway_answers_total{answer="unknown", instance="a", cluster="c"}', values: 2+1x80}
      - {series: 'seriatim_policy_recoveries_pending{instance="a", cluster="c"}', values: 1x80}
      - {series: 'seriatim_pool_convictions_total{instance="a", cluster="c"}', values: 0+1x80}
      - {series: 'up{component="validator", instance="v", cluster="c"}', values: 0x80}
      - {series: 'seriatim_stage_seconds_bucket{stage="response", le="0.1", instance="a", cluster="c"}', values: 0+100x80}
      - {series: 'seriatim_stage_seconds_bucket{stage="response", le="10", instance="a", cluster="c"}', values: 0+150x80}
      - {series: 'seriatim_stage_seconds_bucket{stage="response", le="+Inf", instance="a", cluster="c"}', values: 0+150x80}
      - {series: 'seriatim_log_sync_seconds_bucket{le="0.005", instance="a", cluster="c"}', values: 0+100x80}
      - {series: 'seriatim_log_sync_seconds_bucket{le="1", instance="a", cluster="c"}', values: 0+150x80}
      - {series: 'seriatim_log_sync_seconds_bucket{le="+Inf", instance="a", cluster="c"}', values: 0+150x80}
      - {series: 'seriatim_overlay_fill_ratio{instance="a", cluster="c"}', values: 2.1x80}
      - {series: 'seriatim_disk_available_bytes{instance="a", cluster="c"}', values: 14x80}
      - {series: 'seriatim_disk_capacity_bytes{instance="a", cluster="c"}', values: 100x80}
      - {series: 'seriatim_clock_deviation_seconds{instance="a", cluster="c"}', values: 30x80}
      - {series: 'seriatim_ordered_transactions_total{outcome="committed", instance="a", cluster="c"}', values: 0+100x80}
      - {series: 'seriatim_ordered_transactions_total{outcome="rejected", instance="a", cluster="c"}', values: 0+50x80}
      - {series: 'seriatim_certificate_expiry_timestamp_seconds{instance="expiring", cluster="c"}', values: 86400x80}
      - {series: 'seriatim_certificate_expiry_timestamp_seconds{instance="expired", cluster="c"}', values: 60x80}
      - {series: 'seriatim_certificate_expiry_timestamp_seconds{instance="unsecured", cluster="c"}', values: 0x80}
      - {series: 'seriatim_certificate_reloads_total{result="refused", instance="a", cluster="c"}', values: 0x20 1x60}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 19m
        exp_samples:
          - {labels: '{alertname="SeriatimNoLeader"}', value: 1}
          - {labels: '{alertname="SeriatimNodeDown"}', value: 1}
          - {labels: '{alertname="SeriatimNodeMissing"}', value: 1}
          - {labels: '{alertname="SeriatimNodeNotReady"}', value: 1}
          - {labels: '{alertname="SeriatimTwoLeadersInOneTerm"}', value: 1}
          - {labels: '{alertname="SeriatimHeadsDiverge"}', value: 1}
          - {labels: '{alertname="SeriatimHeadUnsigned"}', value: 1}
          - {labels: '{alertname="SeriatimRefusing"}', value: 1}
          - {labels: '{alertname="SeriatimUnknownOutcomes"}', value: 1}
          - {labels: '{alertname="SeriatimNoValidator"}', value: 1}
          - {labels: '{alertname="SeriatimRecoveryPending"}', value: 1}
          - {labels: '{alertname="SeriatimValidatorConvicted"}', value: 1}
          - {labels: '{alertname="SeriatimProverAlarm"}', value: 1}
          - {labels: '{alertname="SeriatimProverStuck"}', value: 1}
          - {labels: '{alertname="SeriatimProofLags"}', value: 1}
          - {labels: '{alertname="SeriatimProofGap"}', value: 1}
          - {labels: '{alertname="SeriatimArchiveLags"}', value: 1}
          - {labels: '{alertname="SeriatimPruningHeldBack"}', value: 1}
          - {labels: '{alertname="SeriatimWorkerDown"}', value: 1}
          - {labels: '{alertname="SeriatimSlowAnswers"}', value: 1}
          - {labels: '{alertname="SeriatimSlowLog"}', value: 1}
          - {labels: '{alertname="SeriatimOrderWaitsForDisk"}', value: 1}
          - {labels: '{alertname="SeriatimDiskFills"}', value: 1}
          - {labels: '{alertname="SeriatimClockWrong"}', value: 1}
          - {labels: '{alertname="SeriatimOrderedInVain"}', value: 1}
          - {labels: '{alertname="SeriatimCertificateExpires"}', value: 2}
          - {labels: '{alertname="SeriatimCertificateRefused"}', value: 1}

  - name: a leader without a majority, which goes on naming itself
    interval: 15s
    input_series:
      - {series: 'seriatim_ready{instance="a", cluster="c"}', values: 0x10}
      - {series: 'seriatim_raft_leader{instance="a", cluster="c"}', values: 1x10}
    promql_expr_test:
      - expr: ALERTS{alertname="SeriatimNoLeader", alertstate="firing"}
        eval_time: 2m
        exp_samples:
          - {labels: 'ALERTS{alertname="SeriatimNoLeader", alertstate="firing", cluster="c", severity="critical"}', value: 1}

  - name: nothing is there at all
    interval: 15s
    input_series: []
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 2m
        exp_samples:
          - {labels: 'ALERTS{alertname="SeriatimNoLeader", alertstate="firing", severity="critical"}', value: 1}

  - name: a ledger without provers, where no batch can be proved
    interval: 15s
    input_series:
      - {series: 'seriatim_head_batch{instance="a", cluster="c"}', values: 90000x80}
      - {series: 'seriatim_attested_batch{instance="a", cluster="c"}', values: 0x80}
      - {series: 'seriatim_oldest_unarchived_age_seconds{instance="a", cluster="c"}', values: 0x80}
      - {series: 'seriatim_oldest_unattested_age_seconds{instance="a", cluster="c"}', values: 0x80}
      - {series: 'seriatim_provers_required{instance="a", cluster="c"}', values: 1x80}
    alert_rule_test:
      - {eval_time: 19m, alertname: SeriatimProofLags}

  - name: an idle ledger whose last batch is not attested
    interval: 15s
    input_series:
      - {series: 'seriatim_head_batch{instance="a", cluster="c"}', values: 91x80}
      - {series: 'seriatim_attested_batch{instance="a", cluster="c"}', values: 90x80}
      - {series: 'seriatim_oldest_unarchived_age_seconds{instance="a", cluster="c"}', values: 0+15x80}
      - {series: 'seriatim_oldest_unattested_age_seconds{instance="a", cluster="c"}', values: 0+15x80}
    alert_rule_test:
      - {eval_time: 9m, alertname: SeriatimProofLags}
    promql_expr_test:
      - expr: count(ALERTS{alertname="SeriatimProofLags", alertstate="firing"})
        eval_time: 12m
        exp_samples:
          - {labels: '{}', value: 1}

  - name: backups whose process dies after twenty minutes
    interval: 1m
    input_series:
      - {series: 'seriatim_backup_success_timestamp_seconds{part="log", cluster="c"}', values: 0+60x20}
      - {series: 'seriatim_backup_interval_seconds{part="log", cluster="c"}', values: 10x20}
      - {series: 'seriatim_backup_success_timestamp_seconds{part="snapshot", cluster="c"}', values: 1x20}
      - {series: 'seriatim_backup_interval_seconds{part="snapshot", cluster="c"}', values: 21600x20}
    alert_rule_test:
      - {eval_time: 20m, alertname: SeriatimBackupOld}
    promql_expr_test:
      - expr: count by (alertname, part) (ALERTS{alertname="SeriatimBackupOld", alertstate="firing"})
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="SeriatimBackupOld", part="log"}', value: 1}

  - name: a ledger without a backup process
    interval: 1m
    input_series:
      - {series: 'seriatim_backup_reported_timestamp_seconds{instance="a", cluster="c"}', values: 0x20}
      - {series: 'seriatim_backup_reported_timestamp_seconds{instance="b", cluster="c"}', values: 0x20}
      - {series: 'seriatim_backup_reported_timestamp_seconds{instance="a", cluster="other"}', values: 60+60x20}
    alert_rule_test:
      - {eval_time: 14m, alertname: SeriatimBackupMissing}
      - {eval_time: 16m, alertname: SeriatimBackupOld}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertname="SeriatimBackupMissing", alertstate="firing"})
        eval_time: 16m
        exp_samples:
          - {labels: '{alertname="SeriatimBackupMissing"}', value: 1}

  - name: a backup process whose first backup takes twenty minutes
    interval: 1m
    input_series:
      - {series: 'seriatim_backup_reported_timestamp_seconds{instance="a", cluster="c"}', values: 0x19 1200+60x5}
      - {series: 'seriatim_backup_success_timestamp_seconds{part="log", cluster="c"}', values: 0x19 1200+60x5}
    alert_rule_test:
      - {eval_time: 21m, alertname: SeriatimBackupMissing}
    promql_expr_test:
      - expr: count(ALERTS{alertname="SeriatimBackupMissing", alertstate="firing"})
        eval_time: 19m
        exp_samples:
          - {labels: '{}', value: 1}

  - name: a backup process that reports to one node, which then restarts
    interval: 1m
    input_series:
      - {series: 'seriatim_backup_reported_timestamp_seconds{instance="a", cluster="c"}', values: 60 60 0x20}
      - {series: 'seriatim_backup_reported_timestamp_seconds{instance="b", cluster="c"}', values: 0x22}
    alert_rule_test:
      - {eval_time: 20m, alertname: SeriatimBackupMissing}

  - name: a backup process of an older release, which does not report to the nodes
    interval: 1m
    input_series:
      - {series: 'seriatim_backup_reported_timestamp_seconds{instance="a", cluster="c"}', values: 0x20}
      - {series: 'seriatim_backup_success_timestamp_seconds{part="log", cluster="c"}', values: 60+60x20}
    alert_rule_test:
      - {eval_time: 20m, alertname: SeriatimBackupMissing}

  - name: a restore that the governors approve after five minutes
    interval: 1m
    input_series:
      - {series: 'seriatim_restore_awaits_governors{instance="a", cluster="c"}', values: 1x5 0x5}
    alert_rule_test:
      - {eval_time: 8m, alertname: SeriatimRestoreAwaitsGovernors}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertname="SeriatimRestoreAwaitsGovernors", alertstate="firing"})
        eval_time: 3m
        exp_samples:
          - {labels: '{alertname="SeriatimRestoreAwaitsGovernors"}', value: 1}

  - name: active health conditions and failing desks raise alerts, and healthy ones do not
    interval: 15s
    input_series:
      - {series: 'seriatim_ready{instance="a", cluster="c"}', values: 1x60}
      - {series: 'seriatim_health_condition{condition="disk_full", effect="not_ready", component="node", instance="a"}', values: 0x60}
      - {series: 'seriatim_health_condition{condition="disk_full", effect="not_ready", component="node", instance="b"}', values: 1x60}
      - {series: 'seriatim_health_condition{condition="log_lines_dropped", effect="warning", component="node", instance="b"}', values: 1x60}
      - {series: 'seriatim_health_condition{condition="ledger_unreachable", effect="not_ready", component="prover", instance="p"}', values: 1x60}
      - {series: 'up{component="desk", instance="down"}', values: 0x60}
      - {series: 'seriatim_desk_pending_recoveries{instance="well"}', values: 0x60}
      - {series: 'seriatim_desk_pending_recoveries{instance="failing"}', values: 1x60}
      - {series: 'seriatim_desk_blocked_parties{instance="well"}', values: 0x60}
      - {series: 'seriatim_desk_blocked_parties{instance="failing"}', values: 1x60}
      - {series: 'up{component="desk", instance="well"}', values: 1x60}
      - {series: 'seriatim_health_ready{component="desk", instance="well"}', values: 1x60}
      - {series: 'seriatim_health_ready{component="desk", instance="failing"}', values: 0x60}
      - {series: 'seriatim_desk_requests_total{status="2xx", instance="well"}', values: 0+100x60}
      - {series: 'seriatim_desk_requests_total{status="5xx", instance="well"}', values: 0+1x60}
      - {series: 'seriatim_desk_requests_total{status="5xx", instance="failing"}', values: 0+1x60}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 12m
        exp_samples:
          - {labels: '{alertname="SeriatimCannotServe", instance="b"}', value: 1}
          - {labels: '{alertname="SeriatimHealthWarning", instance="b"}', value: 1}
          - {labels: '{alertname="SeriatimProcessNotReady", instance="p"}', value: 1}
          - {labels: '{alertname="SeriatimDeskDown", instance="down"}', value: 1}
          - {labels: '{alertname="SeriatimDeskNotReady", instance="failing"}', value: 1}
          - {labels: '{alertname="SeriatimDeskRecoveryPending", instance="failing"}', value: 1}
          - {labels: '{alertname="SeriatimDeskPartyBlocked", instance="failing"}', value: 1}
          - {labels: '{alertname="SeriatimDeskErrors", instance="failing"}', value: 1}

  - name: a cluster that stays ready but cannot settle raises a critical alert, and a workaround raises a warning
    interval: 1m
    input_series:
      - {series: 'seriatim_ready{instance="a"}', values: 1x6}
      - {series: 'seriatim_health_condition{condition="cannot_settle", effect="warning", instance="a"}', values: 1x6}
      - {series: 'seriatim_health_condition{condition="leader_relayed", effect="warning", instance="b"}', values: 1x6}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="SeriatimCannotServe", instance="a"}', value: 1}
          - {labels: '{alertname="SeriatimHealthWarning", instance="b"}', value: 1}

  - name: a clock step alerts at once, and a lead of log time or a shortage of space after a minute
    interval: 1m
    input_series:
      - {series: 'seriatim_ready{instance="a"}', values: 1x6}
      - {series: 'seriatim_health_condition{condition="clock_step", effect="warning", instance="a"}', values: 1x6}
      - {series: 'seriatim_health_condition{condition="log_time_ahead", effect="warning", instance="b"}', values: 1x6}
      - {series: 'seriatim_health_condition{condition="disk_reserve", effect="warning", instance="c"}', values: 1x6}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 0m
        exp_samples:
          - {labels: '{alertname="SeriatimClockStep", instance="a"}', value: 1}
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="SeriatimClockStep", instance="a"}', value: 1}
          - {labels: '{alertname="SeriatimLogTimeAhead", instance="b"}', value: 1}
          - {labels: '{alertname="SeriatimDiskReserve", instance="c"}', value: 1}

  - name: revocation lists that differ for longer than a rollout raise an alert
    interval: 1m
    input_series:
      - {series: 'seriatim_ready{instance="a"}', values: 1x12}
      - {series: 'seriatim_revoked_certificates{instance="a", list="2-bb"}', values: 1x12}
      - {series: 'seriatim_revoked_certificates{instance="b", list="1-aa"}', values: 0x12}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 9m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 11m
        exp_samples:
          - {labels: '{alertname="SeriatimRevocationListsDiffer"}', value: 1}

  - name: corruption and overdue scrubs raise alerts
    interval: 4m
    input_series:
      - {series: 'seriatim_corruption_findings{instance="healthy"}', values: 0x6}
      - {series: 'seriatim_corruption_findings{instance="repaired"}', values: 1x6}
      - {series: 'seriatim_corruption_unresolved{instance="repaired"}', values: 1 0x6}
      - {series: 'seriatim_corruption_unresolved{instance="waiting"}', values: 1x6}
      - {series: 'seriatim_scrub_passes_total{instance="healthy"}', values: 0+1x6}
      - {series: 'seriatim_scrub_age_seconds{instance="healthy"}', values: 30x6}
      - {series: 'seriatim_scrub_passes_total{instance="never"}', values: 0x6}
      - {series: 'seriatim_scrub_age_seconds{instance="late"}', values: 180000+240x6}
      - {series: 'process_start_time_seconds{instance="never"}', values: -180000x6}
      - {series: 'seriatim_scrub_passes_total{instance="new"}', values: 0x6}
      - {series: 'process_start_time_seconds{instance="new"}', values: 0x6}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing", alertname=~"SeriatimCorruption.*|SeriatimScrub.*"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="SeriatimCorruptionFound", instance="repaired"}', value: 1}
          - {labels: '{alertname="SeriatimCorruptionNotRepaired", instance="waiting"}', value: 1}
          - {labels: '{alertname="SeriatimScrubOverdue", instance="never"}', value: 1}
          - {labels: '{alertname="SeriatimScrubOverdue", instance="late"}', value: 1}
