# Alerts on what weir counts, for Prometheus. Copy it beside prometheus.yml and name it under
# rule_files; `promtool check rules config/monitoring/alerts.yml` reads it. Times and limits are a beginning:
# each says what it would cost to be later.
groups:
  - name: weir-recorded
    rules:
      # 1 where every worker serves as much as the others; 2 where one of two does everything.
      - record: weir:worker_imbalance:ratio5m
        expr: >-
          max by (instance) (rate(weir_worker_requests_total[5m]))
          / (avg by (instance) (rate(weir_worker_requests_total[5m])) > 0)
      - record: weir:listener_errors:ratio5m
        expr: >-
          sum by (instance, listener) (rate(weir_listener_requests_total{code=~"5.."}[5m]))
          / (sum by (instance, listener) (rate(weir_listener_requests_total[5m])) > 0)
      - record: weir:site_unserved:ratio5m
        expr: >-
          sum by (instance, site) (rate(weir_site_outcomes_total{outcome=~"failed|shed|abandoned"}[5m]))
          / (sum by (instance, site) (rate(weir_site_outcomes_total[5m])) > 0)

  - name: weir
    rules:
      # The node judges this as for weir ctl status. Requests that still hang count, and one client
      # cannot cause it while others are served. A burst stays in the metric for a minute.
      - alert: WeirErrors
        expr: weir_requests_unserved_ratio > 0
        for: 3m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.site }}{{ $labels.listener }} on {{ $labels.instance }}: {{ $value | humanizePercentage }} of the requests are not served"
          action: "weir ctl status shows whether they fail, are shed or get no response; the dashboard shows at which backends."
      # What WeirErrors leaves out: very quiet sites, and the failures of a single client.
      - alert: WeirSiteDegraded
        expr: >-
          weir:site_unserved:ratio5m > 0.02
          unless on (instance, site) weir_requests_unserved_ratio
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.site }} on {{ $labels.instance }}: {{ $value | humanizePercentage }} of the requests are not served"
          action: "weir ctl top client --by errors shows which clients are affected."
      # Streams and tunnels count up to their head. A long poll looks like a slow response, so leave
      # out the listeners on which more than 1 % of the requests are long polls.
      - alert: WeirSlow
        expr: >-
          histogram_quantile(0.99, sum by (instance, listener, le)
          (rate(weir_listener_response_duration_seconds_bucket[5m]))) > 1
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.listener }} on {{ $labels.instance }}: p99 is {{ $value | humanizeDuration }}"
          action: "Compare with weir_backend_response_duration_seconds: the difference is spent in the queue (weir_breaker_in_use, pending) or on slow uploads."
      - alert: WeirGroupWithoutBackends
        expr: sum by (instance, group) (weir_group_backends{status="up"}) == 0
        for: 30s
        labels: {severity: page}
        annotations:
          summary: "group {{ $labels.group }} on {{ $labels.instance }} has no backend that is up"
          action: "weir ctl backend list shows the source and the reason of each status."
      - alert: WeirSeveralPrimaries
        expr: weir_group_roles{role="primary"} > 1
        for: 15s
        labels: {severity: page}
        annotations:
          summary: "{{ $value }} backends of {{ $labels.group }} on {{ $labels.instance }} pass the check that selects the primary"
          action: "Their data may diverge. Take all but one out with weir ctl backend maint."
      - alert: WeirSessionsMove
        expr: sum without (reason) (increase(weir_group_session_moves_total{reason=~"down|ejected|suspended|gone"}[2m])) >= 10
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "sticky clients of {{ $labels.group }} on {{ $labels.instance }} keep losing their backends"
          action: "weir ctl status shows the reason. Look for backends that go down or leave the group again and again."
      - alert: WeirRequestsHeld
        expr: weir_shard_held_requests > 0
        for: 2m
        labels: {severity: ticket}
        annotations:
          summary: "requests on {{ $labels.instance }} keep waiting for their shard keys"
          action: "weir ctl status shows the keys. A hold cannot end while etcd is down."
      - alert: WeirBreakerOpen
        expr: weir_breaker_group_state == 2
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "the circuit breaker of group {{ $labels.group }} on {{ $labels.instance }} is open: the group gets no traffic"
          action: "Too many requests to the group failed. The dashboard shows which backends failed, and how."
      - alert: WeirWorkerReplaced
        expr: increase(weir_worker_panics_total[1h]) > 0
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: "a worker on {{ $labels.instance }} has panicked and lost its connections"
          action: "A new worker has taken over. This is a defect in weir: please report it with the message in the log."
      - alert: WeirGroupPanics
        expr: weir_group_panics == 1
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "group {{ $labels.group }} on {{ $labels.instance }} is in panic mode: no backend works, so ejected ones get traffic as well"
          action: "All backends fail, hang or are out of service: weir ctl backend list shows why."
      - alert: WeirBackendDown
        expr: >-
          (sum by (instance, group) (weir_group_backends{status="down"}) - sum by (instance, group) (weir_group_roles{role="replica"})
          or sum by (instance, group) (weir_group_backends{status="down"})) > 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $value }} backends of {{ $labels.group }} on {{ $labels.instance }} are down"
          action: "weir ctl backend list shows the source and the reason of each status."
      - alert: WeirQueue
        expr: weir_breaker_in_use{limit="pending"} > 0
        for: 2m
        labels: {severity: ticket}
        annotations:
          summary: "requests to group {{ $labels.group }} on {{ $labels.instance }} are queued"
          action: "The backends are at their limit: requests_max or capacity is too low, or backends are missing."
      - alert: WeirGroupBehind
        expr: weir_group_backlog{phase="behind"} == 1
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "group {{ $labels.group }} on {{ $labels.instance }} is falling behind, and clients give up"
          action: "If its backends are full, turn on the adaptive limit: weir ctl group set NAME requests_max=auto."
      - alert: WeirGroupOverloaded
        expr: max by (instance, group) (weir_group_queue_newest_first) == 1 or sum by (instance, group) (rate(weir_group_queue_rejected_total{priority!="low"}[1m])) > 0
        for: 2m
        labels: {severity: page}
        annotations:
          summary: "group {{ $labels.group }} on {{ $labels.instance }} is overloaded and loses requests"
          action: "weir ctl status names the key with the most waiting requests. Limit that client, or add backends."
      - alert: WeirRetriesRejected
        expr: sum by (instance, group) (rate(weir_backend_retries_rejected_total[5m])) > 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "the retry budget of group {{ $labels.group }} on {{ $labels.instance }} is exhausted"
          action: "More requests fail than the budget allows for; further retries would overload the backends."
      - alert: WeirCoreBehind
        expr: weir_epoch - on (instance) group_right () weir_worker_epoch > 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "worker {{ $labels.worker }} of {{ $labels.instance }} does not adopt new routing tables"
          action: "It serves an old configuration. weir ctl epoch names the worker; restart the node if this persists."
      # Nodes are scraped at different moments, so that one of them is an epoch behind now and then.
      # How much older its table is says whether it is left behind.
      - alert: WeirNodeLeftBehind
        expr: >-
          (max by (job) (weir_epoch_published_timestamp_seconds)
          - on (job) group_right () weir_epoch_published_timestamp_seconds > 60)
          and on (job, instance) (max by (job) (weir_epoch) - on (job) group_right () weir_epoch > 0)
          and on (job, instance) weir_store_reads_total
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} serves a routing table that is {{ $value | humanizeDuration }} older than that of the other nodes"
          action: "weir ctl node list shows the epoch it serves, and its log why it does not adopt a newer one: the store is unreachable, or the node cannot serve that revision."
      # What nodes say to each other needs no scrapes at one moment. It finds a node that was started
      # without etcd as well, whose table is as young as its process.
      - alert: WeirNodesBehind
        expr: min_over_time(weir_cluster_nodes_behind[1m]) > 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ $value }} nodes serve an older epoch than {{ $labels.instance }}"
          action: "weir ctl node list names them, and the log of each shows why it does not adopt a newer one: the store is unreachable, or the node cannot serve that revision."
      - alert: WeirNodesMissing
        expr: sum by (instance, standing) (weir_cluster_nodes{standing=~"suspect|dead|unheard"}) > 0
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} reports {{ $value }} nodes as {{ $labels.standing }}"
          action: "weir ctl node list names them. If only one node reports this, check its network."
      - alert: WeirNodesDiffer
        expr: weir_cluster_config_mismatch > 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ $value }} nodes have the same revision as {{ $labels.instance }} but different content"
          action: "weir ctl node list names them. Restart those that differ; if this persists, the nodes do not share one store."
      - alert: WeirObserversContradict
        expr: weir_cluster_check_disagreements > 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.node }} disagrees with the other checking nodes on {{ $value }} backends, according to {{ $labels.instance }}"
          action: "The network path to those backends is broken, either from that node or from all others."
      - alert: WeirStoreAway
        expr: weir_store_age_seconds > 30
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} has not reached the store for {{ $value | humanizeDuration }}"
          action: "It serves the last known configuration and rejects changes. Check etcd and the network path to it."
      - alert: WeirStoreFull
        expr: weir_store_db_bytes > 0.8 * weir_store_db_quota_bytes
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "the database of etcd has {{ $value | humanize1024 }}B, more than 80% of its quota"
          action: "At 100% it rejects all changes. Start its members with --auto-compaction-retention=1h, then run etcdctl defrag for each."
      - alert: WeirStoreLag
        expr: weir_store_member_lag > 1000
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "the etcd member that {{ $labels.instance }} uses is {{ $value }} changes behind"
          action: "Its disk is too slow or overloaded: see etcd_disk_wal_fsync_duration_seconds of that member."
      - alert: WeirStoreTrouble
        expr: >-
          increase(weir_store_rejected_revisions_total[15m]) > 0
          or increase(weir_store_write_failures_total[15m]) > 0
          or increase(weir_store_copy_failures_total[15m]) > 0
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} could not serve, write or copy the content of the store"
          action: "Its log shows which of these failed, and why: an address it cannot listen on, etcd, or its own disk."
      - alert: WeirRestarts
        expr: changes(process_start_time_seconds{job=~"weir.*"}[15m]) > 3
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} was started {{ $value }} times in 15 minutes"
          action: "Unless these were upgrades, the process exits by itself: its log shows why."
      - alert: WeirUpgradeFailed
        expr: increase(weir_upgrade_failures_total[15m]) > 0
        labels: {severity: ticket}
        annotations:
          summary: "the upgrade of {{ $labels.instance }} failed; the old process continues"
          action: "Its log shows why the new process did not start to serve."
      - alert: WeirReloadRejected
        expr: increase(weir_reloads_total{result="rejected"}[15m]) > 0
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} rejected a configuration"
          action: "The log lists every error; the previous configuration remains in effect."
      - alert: WeirTrialReverted
        expr: increase(weir_trials_total{result=~"reverted|unsure_reverted"}[15m]) > 0
        labels: {severity: ticket}
        annotations:
          summary: "a change on trial was reverted on {{ $labels.instance }}"
          action: "All clients have the previous configuration; `weir ctl trial show` has the reason."
      - alert: WeirFileIgnored
        expr: weir_config_file_ignored == 1
        for: 1h
        labels: {severity: ticket}
        annotations:
          summary: "The configuration file of {{ $labels.instance }} has settings that the store has not"
          action: "Run `weir ctl apply FILE` to put them into the store, or remove them from the file."
      - alert: WeirDiscovery
        expr: >-
          increase(weir_resolve_failures_total[15m]) > 3
          or increase(weir_backends_file_failures_total[15m]) > 0
          or increase(weir_backends_rejected_total[15m]) > 0
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} cannot resolve backend names, read a backends file or use a discovered backend"
          action: "weir ctl status lists the names and backends. The addresses in use may be outdated."
      - alert: WeirImbalance
        expr: weir:worker_imbalance:ratio5m > 2 and on (instance) sum by (instance) (rate(weir_worker_requests_total[5m])) > 1000
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "the busiest worker of {{ $labels.instance }} serves {{ $value | humanize }} times the average number of requests"
          action: "A few long-lived connections are distributed unevenly: use more connections or fewer workers."
      - alert: WeirBuffersStarved
        expr: rate(weir_worker_recv_buffer_exhausted_total[5m]) > 1
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "worker {{ $labels.worker }} of {{ $labels.instance }} runs out of receive buffers"
          action: "Slow readers hold them; compare with weir_worker_buffers_held."
      - alert: WeirLogLost
        expr: >-
          increase(weir_worker_log_dropped_total[5m]) > 0
          or increase(weir_access_log_lost_total[5m]) > 0
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} loses access log lines"
          action: "The disk or the log thread does not keep up; requests are not delayed."
      - alert: WeirSpansLost
        expr: >-
          increase(weir_trace_spans_dropped_total[15m]) > 0
          or increase(weir_trace_spans_rejected_total[15m]) > 0
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} loses trace spans"
          action: "The collector is unreachable, rejects them, or is too slow for the sampling rate."
      - alert: WeirNotAccepting
        expr: sum by (instance, listener) (rate(weir_listener_accept_errors_total[5m])) > 0
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.listener }} on {{ $labels.instance }} cannot accept connections"
          action: "The process or the kernel is out of descriptors or memory: compare process_open_fds with process_max_fds, and run weir check --machine."
      - alert: WeirStrangers
        expr: >-
          sum by (instance, reason) (rate(weir_heartbeats_rejected_total[5m])) > 0.1
          or sum by (instance, reason) (rate(weir_cluster_datagrams_rejected_total[5m])) > 0.1
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} rejects heartbeats or datagrams from other nodes: {{ $labels.reason }}"
          action: "A sender has a wrong key or clock, or an attacker sends forged messages."
      - alert: WeirCertificateExpires
        expr: weir_certificate_expiry_timestamp_seconds - time() < 7 * 86400
        for: 1h
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.file }} on {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          action: "Renew the certificate and replace the file; weir reads it again at once."
      - alert: WeirJwtKeysMissing
        expr: weir_jwt_keys == 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} has no keys from {{ $labels.url }}, so requests with a token get 503"
          action: "weir ctl status shows why they cannot be fetched."
      - alert: WeirJwtKeysStale
        expr: weir_jwt_keys_age_seconds > 900 and weir_jwt_keys > 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} last fetched the keys from {{ $labels.url }} {{ $value | humanizeDuration }} ago"
          action: "weir ctl status shows why. Until that is repaired, withdrawn keys stay valid and new ones are rejected."
      - alert: WeirDescriptors
        expr: process_open_fds{job=~"weir.*"} / process_max_fds{job=~"weir.*"} > 0.8
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} has {{ $value | humanizePercentage }} of its file descriptors open"
          action: "Raise LimitNOFILE= or lower connections_max; from 0.95 on, weir rejects new connections."
      - alert: WeirOverload
        expr: sum by (instance, action) (weir_overload_action_workers) > 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} sheds load: {{ $labels.action }}"
          action: "weir_overload_pressure_ratio shows which resource runs out: raise its limit ([overload], LimitNOFILE=, the cgroup's memory) or add a node; weir_overload_shed_total counts the connections shed."
      - alert: WeirMetricsPartial
        expr: weir_metrics_partial > 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} has no memory to spare for the metrics of its sites, groups and backends"
          action: "The alerts about those cannot fire for this node. Raise overload.memory_max or the cgroup's memory."
      - alert: WeirKubernetesWatch
        expr: weir_kubernetes_watches_interrupted > 0
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} cannot watch the Kubernetes API server and misses changes of routes and pods"
          action: "The log has the error. Check the API server, and the rights of weir's service account."
      - alert: WeirKubernetesLease
        expr: max by (job) (weir_kubernetes_lease_held) == 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "No replica of {{ $labels.job }} holds the Lease, so statuses and Events are not written"
          action: "The log has the error. Check the rights of weir's service account in its own namespace."
      - alert: WeirKubernetesRejected
        expr: max by (job) (weir_kubernetes_resources_rejected) > 0
        for: 30m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.job }} does not serve {{ $value }} Kubernetes resources as they are written"
          action: "kubectl get events -A --field-selector source=weir lists them with the reasons."
