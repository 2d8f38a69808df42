# Tests the alerts of config/monitoring/alerts.yml: promtool test rules tests/e2e/tuning/alerts.test.yml
rule_files: [../../../config/monitoring/alerts.yml]
evaluation_interval: 30s
tests:
  - name: alert for a node with an old epoch, none for a node that is only scraped earlier
    interval: 30s
    input_series:
      - {series: 'weir_epoch{job="weir", instance="a"}', values: "5 6 7 8 9 10 11 12 13 14 15 16"}
      - {series: 'weir_epoch{job="weir", instance="b"}', values: "5 5 5 5 5 5 5 5 5 5 5 5"}
      - {series: 'weir_epoch{job="weir", instance="c"}', values: "4 5 6 7 8 9 10 11 12 13 14 15"}
      - {series: 'weir_epoch{job="other", instance="d"}', values: "99x12"}
      # A standalone node with its own store has an epoch that cannot be compared with others.
      - {series: 'weir_epoch{job="weir", instance="e"}', values: "1x12"}
      - {series: 'weir_epoch_published_timestamp_seconds{job="weir", instance="a"}', values: "0+30x12"}
      - {series: 'weir_epoch_published_timestamp_seconds{job="weir", instance="b"}', values: "0x12"}
      - {series: 'weir_epoch_published_timestamp_seconds{job="weir", instance="c"}', values: "-30+30x12"}
      - {series: 'weir_epoch_published_timestamp_seconds{job="other", instance="d"}', values: "900x12"}
      - {series: 'weir_epoch_published_timestamp_seconds{job="weir", instance="e"}', values: "0x12"}
      - {series: 'weir_store_reads_total{job="weir", instance="a"}', values: "0+9x12"}
      - {series: 'weir_store_reads_total{job="weir", instance="b"}', values: "0+9x12"}
      - {series: 'weir_store_reads_total{job="weir", instance="c"}', values: "0+9x12"}
    alert_rule_test:
      - {eval_time: 2m, alertname: WeirNodeLeftBehind, exp_alerts: []}
      - eval_time: 5m
        alertname: WeirNodeLeftBehind
        exp_alerts:
          - exp_labels: {job: weir, instance: b, severity: page}
            exp_annotations:
              summary: "b serves a routing table that is 5m 0s older than that of the other nodes"
              action: "weir ctl node list shows the epoch it serves, and its log why it does not adopt a newer one: the store is unreachable, or the node cannot serve that revision."

  - name: no alert if nodes differ only in the backend addresses they discovered
    interval: 30s
    input_series:
      - {series: 'weir_epoch{job="weir", instance="a"}', values: "5x12"}
      - {series: 'weir_epoch{job="weir", instance="b"}', values: "5x12"}
      - {series: 'weir_epoch_published_timestamp_seconds{job="weir", instance="a"}', values: "0+30x12"}
      - {series: 'weir_epoch_published_timestamp_seconds{job="weir", instance="b"}', values: "0x12"}
      - {series: 'weir_store_reads_total{job="weir", instance="a"}', values: "0+9x12"}
      - {series: 'weir_store_reads_total{job="weir", instance="b"}', values: "0+9x12"}
    alert_rule_test:
      - {eval_time: 5m, alertname: WeirNodeLeftBehind, exp_alerts: []}

  - name: alerts for a worker with an old table, for missing nodes and for an unreachable store
    interval: 30s
    input_series:
      - {series: 'weir_epoch{instance="a"}', values: "5x12"}
      - {series: 'weir_worker_epoch{instance="a", worker="0"}', values: "5x12"}
      - {series: 'weir_worker_epoch{instance="a", worker="1"}', values: "4x12"}
      - {series: 'weir_cluster_nodes{instance="a", standing="alive"}', values: "1x12"}
      - {series: 'weir_cluster_nodes{instance="a", standing="dead"}', values: "1x12"}
      - {series: 'weir_cluster_nodes{instance="a", standing="left"}', values: "1x12"}
      - {series: 'weir_cluster_nodes{instance="a", standing="suspect"}', values: "0x12"}
      - {series: 'weir_store_age_seconds{instance="a"}', values: "0 1 0 1 0 30 60 90 120 150 180 210"}
    alert_rule_test:
      - eval_time: 5m
        alertname: WeirCoreBehind
        exp_alerts:
          - exp_labels: {instance: a, worker: "1", severity: page}
            exp_annotations:
              summary: "worker 1 of a does not adopt new routing tables"
              action: "It serves an old configuration. weir ctl epoch names the worker; restart the node if this persists."
      - eval_time: 5m
        alertname: WeirNodesMissing
        exp_alerts:
          - exp_labels: {instance: a, standing: dead, severity: ticket}
            exp_annotations:
              summary: "a reports 1 nodes as dead"
              action: "weir ctl node list names them. If only one node reports this, check its network."
      - {eval_time: 2m, alertname: WeirStoreAway, exp_alerts: []}
      - eval_time: 5m
        alertname: WeirStoreAway
        exp_alerts:
          - exp_labels: {instance: a, severity: ticket}
            exp_annotations:
              summary: "a has not reached the store for 3m 0s"
              action: "It serves the last known configuration and rejects changes. Check etcd and the network path to it."

  - name: alerts for a node that was started without etcd
    interval: 30s
    input_series:
      - {series: 'weir_store_age_seconds{instance="b"}', values: "_ _ 60 90 120 150 180 210 240 270 300 330"}
      - {series: 'weir_epoch{job="weir", instance="a"}', values: "7x12"}
      - {series: 'weir_epoch{job="weir", instance="b"}', values: "_ _ 5x9"}
      - {series: 'weir_cluster_nodes_behind{instance="a"}', values: "0 1 0 1 1 1 1 1 1 1 1 1"}
      - {series: 'weir_cluster_nodes{instance="a", standing="unheard"}', values: "1x12"}
    alert_rule_test:
      - eval_time: 3m
        alertname: WeirStoreAway
        exp_alerts:
          - exp_labels: {instance: b, severity: ticket}
            exp_annotations:
              summary: "b has not reached the store for 3m 0s"
              action: "It serves the last known configuration and rejects changes. Check etcd and the network path to it."
      - {eval_time: 2m, alertname: WeirNodesBehind, exp_alerts: []}
      - eval_time: 5m
        alertname: WeirNodesBehind
        exp_alerts:
          - exp_labels: {instance: a, severity: page}
            exp_annotations:
              summary: "1 nodes serve an older epoch than a"
              action: "weir ctl node list names them, and the log of each shows why it does not adopt a newer one: the store is unreachable, or the node cannot serve that revision."
      - eval_time: 5m
        alertname: WeirNodesMissing
        exp_alerts:
          - exp_labels: {instance: a, standing: unheard, severity: ticket}
            exp_annotations:
              summary: "a reports 1 nodes as unheard"
              action: "weir ctl node list names them. If only one node reports this, check its network."

  - name: a site that stays unserved pages, a burst does not, and a single client causes a ticket
    interval: 30s
    input_series:
      - {series: 'weir_requests_unserved_ratio{instance="a", site="down"}', values: "1x30"}
      - {series: 'weir_site_outcomes_total{instance="a", site="down", outcome="abandoned"}', values: "0+90x30"}
      - {series: 'weir_requests_unserved_ratio{instance="a", site="burst"}', values: "1 0.3 0.1 stale"}
      - {series: 'weir_site_outcomes_total{instance="a", site="crawled", outcome="served"}', values: "0+90x30"}
      - {series: 'weir_site_outcomes_total{instance="a", site="crawled", outcome="failed"}', values: "0+90x30"}
      - {series: 'weir_site_outcomes_total{instance="a", site="search", outcome="cancelled"}', values: "0+90x30"}
    alert_rule_test:
      - eval_time: 3m
        alertname: WeirErrors
        exp_alerts:
          - exp_labels: {instance: a, site: down, severity: page}
            exp_annotations:
              summary: "down on a: 100% of the requests are not served"
              action: "weir ctl status shows whether they fail, are shed or get no response; the dashboard shows at which backends."
      - eval_time: 14m
        alertname: WeirSiteDegraded
        exp_alerts:
          - exp_labels: {instance: a, site: crawled, severity: ticket}
            exp_annotations:
              summary: "crawled on a: 50% of the requests are not served"
              action: "weir ctl top client --by errors shows which clients are affected."

  - name: alerts for keys of an issuer that are old or missing, none for regular fetches
    interval: 1m
    input_series:
      - {series: 'weir_jwt_keys{instance="a", url="old"}', values: "2x30"}
      - {series: 'weir_jwt_keys_age_seconds{instance="a", url="old"}', values: "0+60x30"}
      - {series: 'weir_jwt_keys{instance="a", url="none"}', values: "0x30"}
      - {series: 'weir_jwt_keys_age_seconds{instance="a", url="none"}', values: "0+60x30"}
      - {series: 'weir_jwt_keys{instance="a", url="fresh"}', values: "2x30"}
      - {series: 'weir_jwt_keys_age_seconds{instance="a", url="fresh"}', values: "300x30"}
    alert_rule_test:
      - eval_time: 25m
        alertname: WeirJwtKeysStale
        exp_alerts:
          - exp_labels: {instance: a, url: old, severity: ticket}
            exp_annotations:
              summary: "a last fetched the keys from old 25m 0s ago"
              action: "weir ctl status shows why. Until that is repaired, withdrawn keys stay valid and new ones are rejected."
      - eval_time: 2m
        alertname: WeirJwtKeysMissing
        exp_alerts:
          - exp_labels: {instance: a, url: none, severity: page}
            exp_annotations:
              summary: "a has no keys from none, so requests with a token get 503"
              action: "weir ctl status shows why they cannot be fetched."
