# promtool test rules deploy/monitoring/alerts_test.yml
rule_files: [alerts.yml]
evaluation_interval: 15s
tests:
  - name: a healthy cluster raises no alert
    interval: 15s
    input_series:
      - { series: 'up{job="bazaar-replica",instance="r1"}', values: '1x40' }
      - { series: 'bazaar_order_is_leader{instance="r1"}', values: '1x40' }
      - { series: 'bazaar_order_is_leader{instance="r2"}', values: '0x40' }
      - { series: 'bazaar_order_term{instance="r1"}', values: '4x40' }
      - { series: 'bazaar_order_ready{instance="r1"}', values: '1x40' }
      - { series: 'bazaar_order_follower_lag_seconds{instance="r1",replica="2"}', values: '0x40' }
      - { series: 'bazaar_order_catalog_resyncs_total{instance="r1"}', values: '0x40' }
      - { series: 'bazaar_catalog_serving{instance="c"}', values: '1x40' }
      - { series: 'bazaar_frontend_responses_total{class="2xx"}', values: '0+100x40' }
      - { series: 'bazaar_frontend_responses_total{class="5xx"}', values: '0x40' }
    alert_rule_test:
      - { eval_time: 10m, alertname: NoLeader, exp_alerts: [] }
      - { eval_time: 10m, alertname: TwoLeaders, exp_alerts: [] }
      - { eval_time: 10m, alertname: NoQuorum, exp_alerts: [] }
      - { eval_time: 10m, alertname: ReplicaMissing, exp_alerts: [] }
      - { eval_time: 10m, alertname: FollowerBehind, exp_alerts: [] }
      - { eval_time: 10m, alertname: ElectionsTooOften, exp_alerts: [] }
      - { eval_time: 10m, alertname: Divergence, exp_alerts: [] }
      - { eval_time: 10m, alertname: CatalogSilent, exp_alerts: [] }
      - { eval_time: 10m, alertname: ErrorRatio, exp_alerts: [] }

  - name: no replica leads, then no replica responds
    interval: 15s
    input_series:
      - { series: 'bazaar_order_is_leader{instance="r1"}', values: '1x4 0x8 _x20' }
      - { series: 'bazaar_order_is_leader{instance="r2"}', values: '0x12 _x20' }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="NoLeader",alertstate="firing"}', eval_time: 1m, exp_samples: [] }
      - expr: 'count(ALERTS{alertname="NoLeader",alertstate="firing"})'
        eval_time: 2m
        exp_samples: [{ labels: '{}', value: 1 }]
      - expr: 'count(ALERTS{alertname="NoLeader",alertstate="firing"})'
        eval_time: 7m45s
        exp_samples: [{ labels: '{}', value: 1 }]

  - name: a replica and a frontend are down, another replica lags
    interval: 15s
    input_series:
      - { series: 'up{job="bazaar-replica",instance="r3"}', values: '1x4 0x30' }
      - { series: 'up{job="bazaar-frontend",instance="f"}', values: '1x4 0x30' }
      - { series: 'bazaar_order_follower_lag_seconds{instance="r1",replica="2"}', values: '0 20x20' }
    promql_expr_test:
      - expr: 'ALERTS{alertname="ReplicaMissing",alertstate="firing"}'
        eval_time: 7m
        exp_samples: [{ labels: 'ALERTS{alertname="ReplicaMissing",alertstate="firing",instance="r3",job="bazaar-replica",severity="page"}', value: 1 }]
      - { expr: 'count(ALERTS{alertname=~"NoFrontend|FrontendMissing",alertstate="firing"})', eval_time: 3m, exp_samples: [{ labels: '{}', value: 1 }] }
      - expr: 'ALERTS{alertname="FollowerBehind",alertstate="firing"}'
        eval_time: 3m
        exp_samples: [{ labels: 'ALERTS{alertname="FollowerBehind",alertstate="firing",instance="r1",replica="2",severity="warn"}', value: 1 }]

  - name: no majority stores what the leader sends
    interval: 15s
    input_series:
      - { series: 'bazaar_order_is_leader{instance="r1"}', values: '1x4' }
      - { series: 'bazaar_order_ready{instance="r1"}', values: '1 0x3' }
      - { series: 'bazaar_order_is_leader{instance="r2"}', values: '0x4' }
      - { series: 'bazaar_order_ready{instance="r2"}', values: '1x4' }
    promql_expr_test:
      - expr: 'count(ALERTS{alertname="NoQuorum",alertstate="firing"})'
        eval_time: 45s
        exp_samples: [{ labels: '{}', value: 1 }]

  - name: the catalog computes one trade differently
    interval: 1m
    input_series:
      - { series: 'bazaar_order_catalog_resyncs_total{instance="r1"}', values: '0x5 1x20' }
    promql_expr_test:
      - expr: 'count(ALERTS{alertname="Divergence",alertstate="firing"})'
        eval_time: 10m
        exp_samples: [{ labels: '{}', value: 1 }]

  - name: two requests in a hundred fail
    interval: 15s
    input_series:
      - { series: 'bazaar_frontend_responses_total{class="2xx"}', values: '0+98x60' }
      - { series: 'bazaar_frontend_responses_total{class="5xx"}', values: '0+2x60' }
    promql_expr_test:
      - expr: 'count(ALERTS{alertname="ErrorRatio",alertstate="firing"})'
        eval_time: 10m
        exp_samples: [{ labels: '{}', value: 1 }]

  - name: a fifth of the trades is slow for more than an hour
    interval: 1m
    input_series:
      - { series: 'bazaar_frontend_request_seconds_bucket{type="trade",le="0.1"}', values: '0+80x120' }
      - { series: 'bazaar_frontend_request_seconds_count{type="trade"}', values: '0+100x120' }
    promql_expr_test:
      - expr: 'count(ALERTS{alertname="TradesSlow",alertstate="firing"})'
        eval_time: 90m
        exp_samples: [{ labels: '{}', value: 1 }]

  - name: an fsync takes a quarter of a second
    interval: 15s
    input_series:
      - { series: 'bazaar_log_fsync_seconds_bucket{instance="r1",le="0.1"}', values: '0x80' }
      - { series: 'bazaar_log_fsync_seconds_bucket{instance="r1",le="0.25"}', values: '0+100x80' }
      - { series: 'bazaar_log_fsync_seconds_bucket{instance="r1",le="+Inf"}', values: '0+100x80' }
    promql_expr_test:
      - expr: 'count(ALERTS{alertname="FsyncSlow",alertstate="firing"})'
        eval_time: 15m
        exp_samples: [{ labels: '{}', value: 1 }]

  - name: one disk will be full within a day, another has lost some space once
    interval: 5m
    input_series:
      - { series: 'bazaar_data_free_bytes{instance="r1"}', values: '900-4x150' }
      - { series: 'bazaar_data_size_bytes{instance="r1"}', values: '1000x150' }
      - { series: 'bazaar_data_free_bytes{instance="r2"}', values: '900x70 500x80' }
      - { series: 'bazaar_data_size_bytes{instance="r2"}', values: '1000x150' }
    promql_expr_test:
      - expr: 'count by (instance) (ALERTS{alertname="DiskFilling",alertstate="firing"})'
        eval_time: 8h
        exp_samples: [{ labels: '{instance="r1"}', value: 1 }]

  - name: a frontend has no lease, and then the catalog rejects lookups
    interval: 15s
    input_series:
      - { series: 'bazaar_order_is_leader{instance="r1"}', values: '1x40' }
      - { series: 'bazaar_catalog_serving{instance="c"}', values: '1x20 0x20' }
      - { series: 'bazaar_frontend_cache_leased{instance="f"}', values: '1x4 0x36' }
      - { series: 'bazaar_frontend_cache_capacity{instance="f"}', values: '5x40' }
      - { series: 'bazaar_frontend_cache_leased{instance="off"}', values: '0x40' }
      - { series: 'bazaar_frontend_cache_capacity{instance="off"}', values: '0x40' }
    promql_expr_test:
      - expr: &catalog 'count by (alertname) (ALERTS{alertname=~"CatalogSilent|CacheLeaseLost",alertstate="firing"})'
        eval_time: 4m
        exp_samples: [{ labels: '{alertname="CacheLeaseLost"}', value: 1 }]
      - { expr: *catalog, eval_time: 9m, exp_samples: [{ labels: '{alertname="CatalogSilent"}', value: 1 }] }

  - name: a quiet shop has one slow trade, one error and one slow fsync, and a large disk that is nine tenths full
    interval: 1m
    input_series:
      - { series: 'up{job="bazaar-frontend",instance="f"}', values: '1x90' }
      - { series: 'bazaar_order_is_leader{instance="r1"}', values: '1x90' }
      - { series: 'bazaar_catalog_serving{instance="c"}', values: '1x90' }
      - { series: 'bazaar_frontend_request_seconds_count{type="trade"}', values: '0x30 1x30 2x30' }
      - { series: 'bazaar_frontend_request_seconds_bucket{type="trade",le="0.1"}', values: '0x30 1x60' }
      - { series: 'bazaar_frontend_responses_total{class="5xx"}', values: '0x60 1x30' }
      - { series: 'bazaar_log_fsync_seconds_bucket{instance="r1",le="0.1"}', values: '0x90' }
      - { series: 'bazaar_log_fsync_seconds_bucket{instance="r1",le="0.25"}', values: '0x60 1x30' }
      - { series: 'bazaar_log_fsync_seconds_bucket{instance="r1",le="+Inf"}', values: '0x60 1x30' }
      - { series: 'bazaar_data_free_bytes{instance="r1"}', values: '90000000000x90' }
      - { series: 'bazaar_data_size_bytes{instance="r1"}', values: '1000000000000x90' }
    promql_expr_test:
      - { expr: 'max_over_time(ALERTS{alertstate="firing"}[90m])', eval_time: 90m, exp_samples: [] }

  - name: a frontend nears its limit of memory, and its certificate has two days left
    interval: 1m
    input_series:
      - { series: 'process_resident_memory_bytes{job="bazaar-frontend",instance="f"}', values: '450000000x5' }
      - { series: 'bazaar_tls_certificate_not_after_seconds{instance="f",file="a"}', values: '172800x5' }
    promql_expr_test:
      - { expr: 'count(ALERTS{alertname=~"MemoryGrows|CertificateExpires",alertstate="firing"})', eval_time: 4m, exp_samples: [{ labels: '{}', value: 2 }] }

  - name: a process restarts repeatedly and uses much memory
    interval: 1m
    input_series:
      - { series: 'process_start_time_seconds{job="bazaar-replica",instance="r1"}', values: '100 100 200 300 400 400 400 400 400 400 400' }
      - { series: 'process_resident_memory_bytes{job="bazaar-replica",instance="r1"}', values: '3000000000x20' }
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertname=~"Restarts|MemoryGrows",alertstate="firing"})'
        eval_time: 10m
        exp_samples:
          - { labels: '{alertname="Restarts"}', value: 1 }
          - { labels: '{alertname="MemoryGrows"}', value: 1 }

  - name: replicas are corrupt, repaired, diverged or stalled
    interval: 1m
    input_series:
      - { series: 'bazaar_order_corrupt{instance="r1"}', values: '0 1x5' }
      - { series: 'bazaar_order_corrupt{instance="r2"}', values: '0 1 0x4' }
      - { series: 'bazaar_order_corrupt_copies{instance="r2"}', values: '0 0 1x4' }
      - { series: 'bazaar_order_diverged{instance="r3"}', values: '0 1x5' }
      - { series: 'bazaar_order_problems{instance="r2"}', values: '2x6' }
    promql_expr_test:
      - expr: 'count by (alertname, instance) (ALERTS{alertname=~"Replica.*",alertstate="firing"})'
        eval_time: 5m
        exp_samples:
          - { labels: '{alertname="ReplicaCorrupt",instance="r1"}', value: 1 }
          - { labels: '{alertname="ReplicaRepaired",instance="r2"}', value: 1 }
          - { labels: '{alertname="ReplicaDiverged",instance="r3"}', value: 1 }
          - { labels: '{alertname="ReplicaUnreliable",instance="r2"}', value: 1 }

  - name: an upgrade is finalized on the fourth day, and a replica restarts before
    interval: 4m
    input_series:
      - { series: 'bazaar_order_awaits_finalizing{instance="r1"}', values: '1x500 _x10 1x640 0x20' }
      - { series: 'bazaar_order_awaits_finalizing{instance="r2"}', values: '1x700 _x10 1x440 0x20' }
    promql_expr_test:
      - { expr: 'count(ALERTS{alertname="UpgradeNotFinalized",alertstate="firing"})', eval_time: 71h, exp_samples: [] }
      - expr: 'count(ALERTS{alertname="UpgradeNotFinalized",alertstate="firing"})'
        eval_time: 73h
        exp_samples: [{ labels: '{}', value: 1 }]
      - { expr: 'count(ALERTS{alertname="UpgradeNotFinalized",alertstate="firing"})', eval_time: 78h, exp_samples: [] }

  - name: a certificate ends, and disks are full
    interval: 1m
    input_series:
      - { series: 'bazaar_warnings{instance="r1",topic="certificate"}', values: '0 1x5' }
      - { series: 'bazaar_warnings{instance="r1",topic="clock"}', values: '0 1 0x4' }
      - { series: 'bazaar_order_no_space{instance="r1"}', values: '0 1x5' }
    promql_expr_test:
      - expr: 'count by (alertname, topic) (ALERTS{alertname=~"Warning|NoSpace",alertstate="firing"})'
        eval_time: 5m
        exp_samples:
          - { labels: '{alertname="Warning",topic="certificate"}', value: 1 }
          - { labels: '{alertname="NoSpace"}', value: 1 }
