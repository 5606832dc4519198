# For `promtool test rules`. Each trouble begins in minute 10: its alert comes on time, once, and not earlier.
rule_files: [alerts.yml]
tests:
  - interval: 1m
    input_series:
      - {series: 'up{job="csvfs"}', values: 1x9 0x20}
    alert_rule_test: [{alertname: CsvNotScraped, eval_time: 14m}]
    promql_expr_test:
      - expr: count without (alertstate, severity) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples: [{labels: '{job="csvfs", alertname="CsvNotScraped"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'csv_quorate', values: 1x9 0x20}
    alert_rule_test: [{alertname: CsvNoMajority, eval_time: 10m}]
    promql_expr_test:
      - expr: count without (alertstate, severity) (ALERTS{alertstate="firing"})
        eval_time: 11m
        exp_samples: [{labels: '{alertname="CsvNoMajority"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'csv_node_up{node="n3"}', values: 1x9 0x20}
    alert_rule_test: [{alertname: CsvNodeDown, eval_time: 10m}]
    promql_expr_test:
      - expr: count without (alertstate, severity) (ALERTS{alertstate="firing"})
        eval_time: 11m
        exp_samples: [{labels: '{node="n3", alertname="CsvNodeDown"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'csv_volume_online{volume="V"}', values: 1x9 0x20}
    alert_rule_test: [{alertname: CsvVolumeDown, eval_time: 10m}]
    promql_expr_test:
      - expr: count without (alertstate, severity) (ALERTS{alertstate="firing"})
        eval_time: 11m
        exp_samples: [{labels: '{volume="V", alertname="CsvVolumeDown"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'csv_alert{kind="volume-damaged",subject="V"}', values: _x10 1x20}
    alert_rule_test: [{alertname: CsvVolumeDamaged, eval_time: 9m}]
    promql_expr_test:
      - expr: count without (alertstate, severity) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples: [{labels: '{subject="V", alertname="CsvVolumeDamaged"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'csv_alert{kind="volume-stalled",subject="V"}', values: _x10 1x20}
    alert_rule_test: [{alertname: CsvVolumeStalled, eval_time: 10m}]
    promql_expr_test:
      - expr: count without (alertstate, severity) (ALERTS{alertstate="firing"})
        eval_time: 11m
        exp_samples: [{labels: '{subject="V", alertname="CsvVolumeStalled"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'csv_resource_online{resource="web"}', values: 1x9 0x20}
    alert_rule_test: [{alertname: CsvResourceDown, eval_time: 14m}]
    promql_expr_test:
      - expr: count without (alertstate, severity) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples: [{labels: '{resource="web", alertname="CsvResourceDown"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'csv_volume_mode{volume="V",node="n1",mode="direct"}', values: 1x30}
      - {series: 'csv_volume_mode{volume="V",node="n3",mode="block-redirected",instance="a"}', values: _x10 1x20}
      - {series: 'csv_volume_mode{volume="V",node="n3",mode="block-redirected",instance="b"}', values: _x10 1x20}
    alert_rule_test: [{alertname: CsvRedirected, eval_time: 14m}]
    promql_expr_test:
      - expr: count without (alertstate, severity) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples: [{labels: '{volume="V", node="n3", alertname="CsvRedirected"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'csv_alert{kind="quorum-at-risk"}', values: _x10 1x20}
    alert_rule_test: [{alertname: CsvQuorumAtRisk, eval_time: 14m}]
    promql_expr_test:
      - expr: count without (alertstate, severity) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples: [{labels: '{alertname="CsvQuorumAtRisk"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'csv_volume_can_fence{volume="V"}', values: 1x9 0x20}
    alert_rule_test: [{alertname: CsvNoFencing, eval_time: 14m}]
    promql_expr_test:
      - expr: count without (alertstate, severity) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples: [{labels: '{volume="V", alertname="CsvNoFencing"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'csv_volume_free_bytes{volume="V"}', values: 16x9 14x20}
      - {series: 'csv_volume_size_bytes{volume="V"}', values: 100x30}
    alert_rule_test: [{alertname: CsvVolumeFilling, eval_time: 14m}]
    promql_expr_test:
      - expr: count without (alertstate, severity) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples: [{labels: '{volume="V", alertname="CsvVolumeFilling"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'csv_alert{kind="image-deleted",subject="web"}', values: _x10 1x20}
    alert_rule_test: [{alertname: CsvImageDeleted, eval_time: 9m}]
    promql_expr_test:
      - expr: count without (alertstate, severity) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples: [{labels: '{subject="web", alertname="CsvImageDeleted"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'csv_alert{kind="disk-not-shared",subject="web"}', values: _x10 1x20}
    alert_rule_test: [{alertname: CsvDiskNotShared, eval_time: 9m}]
    promql_expr_test:
      - expr: count without (alertstate, severity) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples: [{labels: '{subject="web", alertname="CsvDiskNotShared"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'csv_alert{kind="vm-restarted",subject="web"}', values: _x10 1x20}
    alert_rule_test: [{alertname: CsvVmRestarted, eval_time: 9m}]
    promql_expr_test:
      - expr: count without (alertstate, severity) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples: [{labels: '{subject="web", alertname="CsvVmRestarted"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'csv_certificate_end_timestamp_seconds', values: 2592570x30}
    alert_rule_test: [{alertname: CsvCertificateEnding, eval_time: 9m}]
    promql_expr_test:
      - expr: count without (alertstate, severity) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples: [{labels: '{alertname="CsvCertificateEnding"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'csv_alert{kind="node-quarantined",subject="n1"}', values: _x10 1x20}
    alert_rule_test: [{alertname: CsvNodeQuarantined, eval_time: 9m}]
    promql_expr_test:
      - expr: count without (alertstate, severity) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples: [{labels: '{subject="n1", alertname="CsvNodeQuarantined"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'csv_alert{kind="no-failover-capacity",subject="n1"}', values: _x10 1x20}
    alert_rule_test: [{alertname: CsvNoFailoverCapacity, eval_time: 9m}]
    promql_expr_test:
      - expr: count without (alertstate, severity) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples: [{labels: '{subject="n1", alertname="CsvNoFailoverCapacity"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'csv_alert{kind="system-disk-filling",subject="n1"}', values: _x10 1x20}
    alert_rule_test: [{alertname: CsvSystemDiskFilling, eval_time: 9m}]
    promql_expr_test:
      - expr: count without (alertstate, severity) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples: [{labels: '{subject="n1", alertname="CsvSystemDiskFilling"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'csv_alert{kind="clock-skew",subject="n1"}', values: _x10 1x20}
    alert_rule_test: [{alertname: CsvClockSkew, eval_time: 9m}]
    promql_expr_test:
      - expr: count without (alertstate, severity) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples: [{labels: '{subject="n1", alertname="CsvClockSkew"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'csv_alert{kind="vm-storage-offline",subject="S"}', values: _x10 1x20}
    alert_rule_test: [{alertname: CsvVmStorageOffline, eval_time: 9m}]
    promql_expr_test:
      - expr: count without (alertstate, severity) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples: [{labels: '{subject="S", alertname="CsvVmStorageOffline"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'csv_alert{kind="copy-not-frozen",subject="S"}', values: _x10 1x20}
    alert_rule_test: [{alertname: CsvCopyNotFrozen, eval_time: 9m}]
    promql_expr_test:
      - expr: count without (alertstate, severity) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples: [{labels: '{subject="S", alertname="CsvCopyNotFrozen"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'csv_alert{kind="cd-missing",subject="S"}', values: _x10 1x20}
    alert_rule_test: [{alertname: CsvCdMissing, eval_time: 9m}]
    promql_expr_test:
      - expr: count without (alertstate, severity) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples: [{labels: '{subject="S", alertname="CsvCdMissing"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'csv_alert{kind="vm-emulated",subject="S"}', values: _x10 1x20}
    alert_rule_test: [{alertname: CsvVmEmulated, eval_time: 9m}]
    promql_expr_test:
      - expr: count without (alertstate, severity) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples: [{labels: '{subject="S", alertname="CsvVmEmulated"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'csv_alert{kind="vm-paused",subject="S"}', values: _x10 1x20}
    alert_rule_test: [{alertname: CsvVmPaused, eval_time: 10m}]
    promql_expr_test:
      - expr: count without (alertstate, severity) (ALERTS{alertstate="firing"})
        eval_time: 11m
        exp_samples: [{labels: '{subject="S", alertname="CsvVmPaused"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'csv_alert{kind="vm-frozen",subject="S"}', values: _x10 1x20}
    alert_rule_test: [{alertname: CsvVmFrozen, eval_time: 10m}]
    promql_expr_test:
      - expr: count without (alertstate, severity) (ALERTS{alertstate="firing"})
        eval_time: 11m
        exp_samples: [{labels: '{subject="S", alertname="CsvVmFrozen"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'csv_alert{kind="volume-maintenance",subject="S"}', values: _x10 1x20}
    alert_rule_test: [{alertname: CsvVolumeMaintenance, eval_time: 10m}]
    promql_expr_test:
      - expr: count without (alertstate, severity) (ALERTS{alertstate="firing"})
        eval_time: 11m
        exp_samples: [{labels: '{subject="S", alertname="CsvVolumeMaintenance"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'csv_alert{kind="vm-failed-over",subject="S"}', values: _x10 1x20}
    alert_rule_test: [{alertname: CsvVmFailedOver, eval_time: 9m}]
    promql_expr_test:
      - expr: count without (alertstate, severity) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples: [{labels: '{subject="S", alertname="CsvVmFailedOver"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'csv_alert{kind="site-unanswered",subject="S"}', values: _x10 1x20}
    alert_rule_test: [{alertname: CsvSiteUnanswered, eval_time: 9m}]
    promql_expr_test:
      - expr: count without (alertstate, severity) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples: [{labels: '{subject="S", alertname="CsvSiteUnanswered"}', value: 1}]
