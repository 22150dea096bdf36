global:
  scrape_interval: 5s
  evaluation_interval: 5s
  external_labels: {cluster: local}

rule_files: [/etc/prometheus/alerts.yml]

scrape_configs:
  - job_name: seriatim-nodes
    static_configs:
      - targets: [node-1:7480, node-2:7480, node-3:7480]
    # The nodes of five.yml, if they run.
    dns_sd_configs:
      - {names: [node-4, node-5], type: A, port: 7480, refresh_interval: 10s}
    # Some metrics already have a label `role`.
    relabel_configs:
      - {target_label: component, replacement: node}
      - {target_label: cluster, replacement: local}
  - job_name: seriatim-validators
    # DNS returns one address per container.
    dns_sd_configs:
      - {names: [validator], type: A, port: 7480, refresh_interval: 5s}
    relabel_configs:
      - {target_label: component, replacement: validator}
      - {target_label: cluster, replacement: local}
  - job_name: seriatim-provers
    dns_sd_configs:
      - {names: [prover, prover-2], type: A, port: 7480, refresh_interval: 10s}
    relabel_configs:
      - {target_label: component, replacement: prover}
      - {target_label: cluster, replacement: local}
  - job_name: seriatim-desks
    dns_sd_configs:
      - {names: [desk], type: A, port: 7800, refresh_interval: 10s}
    relabel_configs:
      - {target_label: component, replacement: desk}
      - {target_label: cluster, replacement: local}
  # The process of backups.yml, if it runs. It never serves TLS.
  - job_name: seriatim-backups
    dns_sd_configs:
      - {names: [backups], type: A, port: 7480, refresh_interval: 10s}
    relabel_configs:
      - {target_label: component, replacement: backups}
      - {target_label: cluster, replacement: local}
