# Cases that last for days, and are therefore evaluated less often than those of alerts-test.yml.
# promtool test rules deploy/observability/alerts-days-test.yml
rule_files: [alerts.yml]
evaluation_interval: 4m

tests:
  - name: a backup process that Prometheus does not scrape, and that stopped two days ago
    interval: 4m
    input_series:
      - {series: 'seriatim_backup_reported_timestamp_seconds{instance="a", cluster="c"}', values: 60x730}
    alert_rule_test:
      - {eval_time: 48h, alertname: SeriatimBackupMissing}
    promql_expr_test:
      - expr: count(ALERTS{alertname="SeriatimBackupMissing", alertstate="firing"})
        eval_time: 48h24m
        exp_samples:
          - {labels: '{}', value: 1}
