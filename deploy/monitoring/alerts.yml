# Prometheus alerts. They expect the jobs bazaar-frontend, bazaar-catalog and bazaar-replica; docs/guides/operations.md has the
# scrape configuration. `scripts/check/alerts` checks this file and runs deploy/monitoring/alerts_test.yml.
#
# An alert with the severity 'page' means that clients fail or soon will, and that a person can do something about it. A ratio
# also needs a minimum request count, so that one request in a quiet shop wakes nobody. The runbook shows how to run
# 'bazaar' with each kind of installation.
groups:
  - name: orders
    rules:
      - alert: NoLeader
        expr: sum(bazaar_order_is_leader) < 1 or absent(bazaar_order_is_leader)
        for: 15s
        labels: { severity: page }
        annotations:
          summary: No order replica is the leader
          description: Trades and order reads fail. Run `bazaar status`, then start the missing replicas with their data directories until a majority runs.
          runbook_url: docs/guides/operations.md#troubleshooting
      - alert: TwoLeaders
        expr: sum(bazaar_order_is_leader) > 1
        for: 1m
        labels: { severity: page }
        annotations:
          summary: More than one replica reports itself as the leader
          description: One of them is cut off from the others, or belongs to another cluster. It rejects trades. Repair the network of the one with the lower term.
          runbook_url: docs/guides/operations.md#troubleshooting
      - alert: NoQuorum
        expr: sum(bazaar_order_is_leader) > 0 and sum(bazaar_order_is_leader * bazaar_order_ready) == 0
        for: 15s
        labels: { severity: page }
        annotations:
          summary: A replica leads, but no majority stores its trades
          description: Trades fail. Run `bazaar status`, and check the followers, their disks and the network between the replicas.
          runbook_url: docs/guides/operations.md#troubleshooting
      - alert: NoSpace
        expr: bazaar_order_no_space == 1
        labels: { severity: page }
        annotations:
          summary: New writes are refused because disks are full
          description: Reads, backups and ending holds still work. Free space on the replicas' disks; trades then resume.
          runbook_url: docs/guides/operations.md#resource-exhaustion-and-expiry
      - alert: ReplicaMissing
        expr: up{job="bazaar-replica"} == 0
        # Longer than a machine reboot.
        for: 5m
        labels: { severity: page }
        annotations:
          summary: Replica {{ $labels.instance }} is down
          description: With three replicas, the cluster cannot lose another. Start the replica with its data directory. If the directory is lost, replace the replica.
          runbook_url: docs/guides/operations.md#troubleshooting
      - alert: ReplicaCorrupt
        expr: bazaar_order_corrupt == 1
        for: 1m
        labels: { severity: page }
        annotations:
          summary: Replica {{ $labels.instance }} has corrupt data or cannot read its disk
          description: Run `bazaar status` to see whether it still votes, and what it waits for.
          runbook_url: docs/guides/operations.md#troubleshooting
      - alert: ReplicaRepaired
        expr: bazaar_order_corrupt_copies > 0
        labels: { severity: warn }
        annotations:
          summary: Replica {{ $labels.instance }} has set corrupt files aside
          description: Check its disk, then delete the corrupt-N subdirectories of its data directory.
          runbook_url: docs/guides/operations.md#troubleshooting
      - alert: ReplicaDiverged
        expr: bazaar_order_diverged == 1
        labels: { severity: page }
        annotations:
          summary: Replica {{ $labels.instance }} has orders that differ from another replica's
          description: A replica that differs from the majority stops serving. Keep all data directories, and run `bazaar status`.
          runbook_url: docs/guides/operations.md#troubleshooting
      - alert: ReplicaUnreliable
        expr: bazaar_order_problems > 0
        for: 5m
        labels: { severity: page }
        annotations:
          summary: Replica {{ $labels.instance }} reports a stalled or unreachable replica
          description: The cluster may not survive the loss of another replica. Run `bazaar status` to see the cause.
          runbook_url: docs/guides/operations.md#troubleshooting
      - alert: FollowerBehind
        expr: bazaar_order_follower_lag_seconds > 10 or bazaar_order_follower_lag_entries > 100000
        for: 2m
        labels: { severity: warn }
        annotations:
          summary: Replica {{ $labels.replica }} lags behind the leader
          description: It is slow, cut off or still catching up. Until it has caught up, a cluster of three cannot lose another replica. Check its disk and network.
          runbook_url: docs/guides/operations.md#troubleshooting
      # One alert for all replicas, so that the restart of one does not begin the three days anew.
      - alert: UpgradeNotFinalized
        expr: max without (instance) (bazaar_order_awaits_finalizing) == 1
        for: 3d
        labels: { severity: warn }
        annotations:
          summary: An upgrade began three days ago and is not final
          description: The new release's features and corrected rules are still off. Upgrade all processes and run `bazaar finalize`, or go back.
          runbook_url: docs/guides/operations.md#troubleshooting
      - alert: ElectionsTooOften
        expr: changes(bazaar_order_term[10m]) > 5
        labels: { severity: warn }
        annotations:
          summary: The term changed {{ $value }} times within 10 minutes at {{ $labels.instance }}
          description: Each election interrupts trades. Look for CPU starvation or disk stalls on a replica, and for packet loss.
          runbook_url: docs/guides/operations.md#troubleshooting
      - alert: FsyncSlow
        expr: >
          histogram_quantile(0.9, sum by (instance, le) (rate(bazaar_log_fsync_seconds_bucket[15m]))) > 0.1
          and sum by (instance) (increase(bazaar_log_fsync_seconds_bucket{le="+Inf"}[15m])) >= 50
        for: 5m
        labels: { severity: warn }
        annotations:
          summary: A log fsync takes {{ $value | humanizeDuration }} at {{ $labels.instance }}
          description: Trades wait for it. Look for other processes using the same disk, and for disk errors.
          runbook_url: docs/guides/operations.md#troubleshooting
      - alert: Divergence
        expr: increase(bazaar_order_catalog_resyncs_total[1h]) > 0
        labels: { severity: page }
        annotations:
          summary: A change from the leader did not fit the catalog's copy
          description: The catalog has loaded the correct data. That is harmless after a power failure or disk fault on its host. If the replicas were rolled back to disk snapshots, the cluster needs a new id. Otherwise this is a bug, so keep the logs and the data directories of both, and run `bazaar check`.
          runbook_url: docs/guides/operations.md#troubleshooting
      - alert: SnapshotOld
        expr: bazaar_order_last_log_index - bazaar_order_snapshot_index > 1000000
        for: 15m
        labels: { severity: warn }
        annotations:
          summary: The newest snapshot at {{ $labels.instance }} lacks {{ $value | humanize }} log entries
          description: Without a new snapshot the log keeps growing. `snapshot_problem` in `GET /admin/raft` gives the reason.
          runbook_url: docs/guides/operations.md#troubleshooting
  - name: clients
    rules:
      - alert: NoFrontend
        expr: absent(up{job="bazaar-frontend"} == 1)
        for: 1m
        labels: { severity: page }
        annotations:
          summary: No frontend is running
          description: No client is served. Start a frontend.
          runbook_url: docs/guides/operations.md#troubleshooting
      - alert: FrontendMissing
        expr: up{job="bazaar-frontend"} == 0 and on () max(up{job="bazaar-frontend"}) == 1
        for: 5m
        labels: { severity: warn }
        annotations:
          summary: Frontend {{ $labels.instance }} is down
          description: Clients can use the others. Start it.
          runbook_url: docs/guides/operations.md#troubleshooting
      - alert: ErrorRatio
        # The last line ends the alert with the errors, so that those of one failover page nobody.
        expr: >
          sum(rate(bazaar_frontend_responses_total{class="5xx"}[5m])) / sum(rate(bazaar_frontend_responses_total[5m])) > 0.01
          and sum(increase(bazaar_frontend_responses_total{class="5xx"}[1h])) >= 10
          and sum(increase(bazaar_frontend_responses_total{class="5xx"}[2m])) > 0
        for: 3m
        labels: { severity: page }
        annotations:
          summary: "{{ $value | humanizePercentage }} of requests fail with a server error"
          description: bazaar_frontend_failures_total counts errors by kind. The usual causes are a missing leader and overload.
          runbook_url: docs/guides/operations.md#troubleshooting
      - alert: TradesSlow
        expr: >
          (1 - sum(rate(bazaar_frontend_request_seconds_bucket{type="trade",le="0.1"}[5m])) / sum(rate(bazaar_frontend_request_seconds_count{type="trade"}[5m]))) > 0.15
          and
          sum(increase(bazaar_frontend_request_seconds_count{type="trade"}[1h])) - sum(increase(bazaar_frontend_request_seconds_bucket{type="trade",le="0.1"}[1h])) >= 50
        for: 15m
        labels: { severity: page }
        annotations:
          summary: "{{ $value | humanizePercentage }} of trades take longer than 100 ms"
          description: This has lasted for 15 minutes. The Grafana dashboard shows the latency of each stage.
          runbook_url: docs/guides/operations.md#troubleshooting
      - alert: GatewayFull
        expr: bazaar_frontend_gateway_queued / bazaar_frontend_gateway_queued_max > 0.8
        for: 30s
        labels: { severity: warn }
        annotations:
          summary: The queue of {{ $labels.instance }} is {{ $value | humanizePercentage }} full
          description: When it is full, new trades are rejected as overloaded. Either the leader is missing, or clients send more than the cluster can handle.
          runbook_url: docs/guides/operations.md#troubleshooting
  - name: catalog
    rules:
      - alert: CatalogSilent
        expr: absent(bazaar_catalog_serving == 1) and on () sum(bazaar_order_is_leader) > 0
        for: 1m
        labels: { severity: warn }
        annotations:
          summary: The catalog is not serving lookups
          description: It is down, or cannot reach the leader. Trades continue. The leader serves lookups uncached, which adds to its load.
          runbook_url: docs/guides/operations.md#troubleshooting
      - alert: CacheLeaseLost
        expr: bazaar_frontend_cache_leased < 1 and bazaar_frontend_cache_capacity > 0 and on () max(bazaar_catalog_serving) == 1
        for: 1m
        labels: { severity: warn }
        annotations:
          summary: The cache of {{ $labels.instance }} has no lease
          description: Its lookups are slower. It cannot reach the catalog, or was suspended because it acknowledged too slowly.
          runbook_url: docs/guides/operations.md#troubleshooting
  - name: processes
    rules:
      - alert: Warning
        expr: bazaar_warnings > 0
        # Kubernetes can take two minutes to give all pods a changed file.
        for: 3m
        labels: { severity: warn }
        annotations:
          summary: "{{ $labels.instance }} has a warning about: {{ $labels.topic }}"
          description: A disk, certificate, token or limit is running out, a clock is wrong, a file failed to load, machines have different files, or a backup is overdue. `bazaar status` has the details.
          runbook_url: docs/guides/operations.md#resource-exhaustion-and-expiry
      - alert: CertificateExpires
        expr: min by (instance) (bazaar_tls_certificate_not_after_seconds) - time() < 3 * 86400
        labels: { severity: page }
        annotations:
          summary: A certificate or the CA of {{ $labels.instance }} expires within three days
          description: New connections will then fail. Renew the certificates. `bazaar status` names the file.
          runbook_url: docs/guides/operations.md#resource-exhaustion-and-expiry
      - alert: DiskFilling
        # A single step, such as a repair, leaves the short window before the alert fires.
        expr: predict_linear(bazaar_data_free_bytes[6h], 24 * 3600) < 0 and predict_linear(bazaar_data_free_bytes[30m], 24 * 3600) < 0
        for: 45m
        labels: { severity: page }
        annotations:
          summary: The disk of {{ $labels.instance }} will be full within a day
          description: New writes are refused when it is full. Orders are never deleted, so enlarge the disk, or move the data directory to a larger one.
          runbook_url: docs/guides/operations.md#troubleshooting
      - alert: Restarts
        expr: changes(process_start_time_seconds{job=~"bazaar-.+"}[15m]) > 2
        labels: { severity: warn }
        annotations:
          summary: "{{ $labels.instance }} was started {{ $value }} times within 15 minutes"
          description: The last line of its log before each start gives the reason and the remedy. If there is none, it was killed, for example for lack of memory.
          runbook_url: docs/guides/operations.md#troubleshooting
      - alert: MemoryGrows
        # Four fifths of the limits in deploy/kubernetes: 512 MiB, 1 GiB and 2 GiB.
        expr: >
          process_resident_memory_bytes{job="bazaar-frontend"} > 0.8 * 512 * 2 ^ 20
          or process_resident_memory_bytes{job="bazaar-catalog"} > 0.8 * 1024 * 2 ^ 20
          or process_resident_memory_bytes{job="bazaar-replica"} > 0.8 * 2048 * 2 ^ 20
        for: 2m
        labels: { severity: warn }
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanize1024 }}B of memory"
          description: That is near the limit at which our Kubernetes manifests kill it. If the load explains it, raise the limit and this threshold. Otherwise restart the process, and report it.
          runbook_url: docs/guides/operations.md#troubleshooting
      - alert: FilesRunOut
        expr: process_open_fds{job=~"bazaar-.+"} / process_max_fds{job=~"bazaar-.+"} > 0.8
        for: 5m
        labels: { severity: warn }
        annotations:
          summary: "{{ $labels.instance }} has reached {{ $value | humanizePercentage }} of its open file limit"
          description: At the limit it accepts no more connections. Raise the limit, or find the client that opens so many connections.
          runbook_url: docs/guides/operations.md#troubleshooting
