# Tests of alerts.yaml:
#
#     promtool test rules deploy/prometheus/alerts.test.yaml
#
# Each test has the metrics of one fault. It expects that exactly the alerts for this fault fire, and none before.
# tests/tests/monitoring.rs causes most of these faults on a real cluster.

rule_files: [alerts.yaml]
evaluation_interval: 30s

tests:
  - name: a rolling restart, also of a region with one node, is silent
    interval: 30s
    input_series:
      - {series: 'up{job="tidegate",tidegate_region="eu",tidegate_node="eu-0"}', values: '1 1 1 1 0 0 1x60'}
      - {series: 'up{job="tidegate",tidegate_region="eu",tidegate_node="eu-1"}', values: '1 1 1 1 1 1 1 0 0 1x60'}
      - {series: 'up{job="tidegate",tidegate_region="us",tidegate_node="us-0"}', values: '1x10 0 0 1x60'}
      - {series: 'tidegate_ready{job="tidegate",tidegate_region="eu",tidegate_node="eu-0"}', values: '1 1 1 0 _ _ 0 1x60'}
      - {series: 'tidegate_ready{job="tidegate",tidegate_region="eu",tidegate_node="eu-1"}', values: '1 1 1 1 1 1 0 _ _ 0 1x60'}
      - {series: 'tidegate_ready{job="tidegate",tidegate_region="us",tidegate_node="us-0"}', values: '1x9 0 _ _ 0 1x60'}
      - {series: 'rate_limit_requests_total{job="tidegate",tidegate_region="eu",tidegate_node="eu-0",policy="a",limit="b",result="denied"}', values: '0+90x3 _ _ 0+90x60'}
      - {series: 'rate_limit_requests_total{job="tidegate",tidegate_region="eu",tidegate_node="eu-0",policy="a",limit="b",result="allowed"}', values: '0+900x3 _ _ 0+900x60'}
      - {series: 'tidegate_problem{job="tidegate",tidegate_region="eu",tidegate_node="eu-0",kind="store",severity="critical"}', values: '0x3 stale _ 1 0x60'}
      - {series: 'tidegate_problem{job="tidegate",tidegate_region="eu",tidegate_node="eu-0",kind="limits_closed",severity="critical"}', values: '0x3 stale _ 1 0x60'}
      - {series: 'tidegate_problem{job="tidegate",tidegate_region="eu",tidegate_node="eu-0",kind="recovering",severity="transient"}', values: '0x3 stale _ 1 0x60'}
      - {series: 'tidegate_problem{job="tidegate",tidegate_region="eu",tidegate_node="eu-1",kind="store",severity="critical"}', values: '0x6 stale _ 1 0x60'}
      - {series: 'tidegate_problem{job="tidegate",tidegate_region="eu",tidegate_node="eu-1",kind="limits_closed",severity="critical"}', values: '0x6 stale _ 1 0x60'}
      - {series: 'tidegate_problem{job="tidegate",tidegate_region="eu",tidegate_node="eu-1",kind="recovering",severity="transient"}', values: '0x6 stale _ 1 0x60'}
      - {series: 'tidegate_problem{job="tidegate",tidegate_region="us",tidegate_node="us-0",kind="store",severity="critical"}', values: '0x10 stale _ 1 0x60'}
      - {series: 'tidegate_problem{job="tidegate",tidegate_region="us",tidegate_node="us-0",kind="limits_closed",severity="critical"}', values: '0x10 stale _ 1 0x60'}
      - {series: 'tidegate_problem{job="tidegate",tidegate_region="us",tidegate_node="us-0",kind="recovering",severity="transient"}', values: '0x10 stale _ 1 0x60'}
      - {series: 'tidegate_problem{job="tidegate",tidegate_region="eu",tidegate_node="eu-0",kind="stopping",severity="transient"}', values: '0x2 1 stale _ 0x60'}
      - {series: 'tidegate_problem{job="tidegate",tidegate_region="eu",tidegate_node="eu-0",kind="starting",severity="transient"}', values: '0x3 stale _ 1 0x60'}
      - {series: 'tidegate_problem{job="tidegate",tidegate_region="eu",tidegate_node="eu-0",kind="policy_drift",severity="error"}', values: '0x3 stale _ 1x7 0x60'}
      - {series: 'tidegate_problem{job="tidegate",tidegate_region="us",tidegate_node="us-0",kind="policy_drift",severity="error"}', values: '0x5 1x4 stale _ 0x60'}
      - {series: 'tidegate_problem{job="tidegate",tidegate_region="eu",tidegate_node="eu-0",kind="silent_region",severity="critical"}', values: '0x10 1 1 1 0x60'}
      - {series: 'tidegate_region_connected{job="tidegate",tidegate_region="eu",tidegate_node="eu-0",region="us"}', values: '1x10 0 0 0 1x60'}
    promql_expr_test:
      - expr: &ever count by (alertname, kind) (last_over_time(ALERTS{alertstate="firing"}[1h]))
        eval_time: 30m
        exp_samples: []

  - name: the brief problems of many restarting nodes do not add up
    interval: 30s
    input_series:
      - {series: 'up{job="tidegate",tidegate_region="eu",tidegate_node="eu-0"}', values: '1x200'}
      - {series: 'tidegate_problem{job="tidegate",tidegate_region="eu",tidegate_node="eu-1",kind="store",severity="critical"}', values: '_x3 1 1 0x60'}
      - {series: 'tidegate_problem{job="tidegate",tidegate_region="eu",tidegate_node="eu-2",kind="store",severity="critical"}', values: '_x5 1 1 0x60'}
      - {series: 'tidegate_problem{job="tidegate",tidegate_region="eu",tidegate_node="eu-3",kind="store",severity="critical"}', values: '_x7 1 1 0x60'}
      - {series: 'tidegate_problem{job="tidegate",tidegate_region="eu",tidegate_node="eu-4",kind="store",severity="critical"}', values: '_x9 1 1 0x60'}
      - {series: 'tidegate_problem{job="tidegate",tidegate_region="eu",tidegate_node="eu-5",kind="store",severity="critical"}', values: '_x11 1 1 0x60'}
    promql_expr_test:
      - expr: *ever
        eval_time: 30m
        exp_samples: []

  - name: regions with one node restart in turn
    interval: 30s
    input_series:
      - {series: 'up{job="tidegate",tidegate_region="eu",tidegate_node="eu-0"}', values: '1x200'}
      - {series: 'tidegate_problem{job="tidegate",tidegate_region="eu",tidegate_node="eu-0",kind="silent_region",severity="critical"}', values: '0x3 1x8 0x60'}
      - {series: 'tidegate_region_connected{job="tidegate",tidegate_region="eu",tidegate_node="eu-0",region="us"}', values: '1x3 0 0 0 1x60'}
      - {series: 'tidegate_region_connected{job="tidegate",tidegate_region="eu",tidegate_node="eu-0",region="ap"}', values: '1x6 0 0 0 1x60'}
      - {series: 'tidegate_region_connected{job="tidegate",tidegate_region="eu",tidegate_node="eu-0",region="sa"}', values: '1x9 0 0 0 1x60'}
    promql_expr_test:
      - expr: *ever
        eval_time: 30m
        exp_samples: []

  - name: a rollout of policies takes nine minutes
    interval: 30s
    input_series:
      - {series: 'up{job="tidegate",tidegate_region="eu",tidegate_node="eu-0"}', values: '1x200'}
      - {series: 'tidegate_problem{job="tidegate",tidegate_region="eu",tidegate_node="eu-0",kind="policy_drift",severity="error"}', values: '0x3 1x17 0x60'}
    promql_expr_test:
      - expr: *ever
        eval_time: 30m
        exp_samples: []

  - name: stray requests are silent
    interval: 30s
    input_series:
      - {series: 'up{job="tidegate",tidegate_region="eu",tidegate_node="eu-0"}', values: '1x200'}
      - {series: 'tidegate_problem{job="tidegate",tidegate_region="eu",tidegate_node="eu-0",kind="wrong_token",severity="warning"}', values: '0x3 1x4 0x9 1x4 0x60'}
      - {series: 'tidegate_problem{job="tidegate",tidegate_region="eu",tidegate_node="eu-0",kind="missing_key",severity="warning"}', values: '0x3 1x4 0x9 1x4 0x60'}
      - {series: 'tidegate_problem{job="tidegate",tidegate_region="eu",tidegate_node="eu-0",kind="capacity",severity="warning"}', values: '0x3 1x4 0x9 1x4 0x60'}
    promql_expr_test:
      - expr: *ever
        eval_time: 30m
        exp_samples: []

  - name: Redis fails over within 30 seconds
    interval: 30s
    input_series:
      - {series: 'up{job="tidegate",tidegate_region="eu",tidegate_node="eu-0"}', values: '1x200'}
      - {series: 'tidegate_problem{job="tidegate",tidegate_region="eu",tidegate_node="eu-0",kind="store",severity="critical"}', values: '0x10 1 0x60'}
      - {series: 'tidegate_problem{job="tidegate",tidegate_region="eu",tidegate_node="eu-0",kind="recovering",severity="transient"}', values: '0x11 1 0x60'}
    promql_expr_test:
      - expr: *ever
        eval_time: 30m
        exp_samples: []

  - name: all nodes of a region are down
    interval: 30s
    input_series:
      - {series: 'up{job="tidegate",tidegate_region="eu",tidegate_node="eu-0"}', values: '1x4 0x60'}
      - {series: 'up{job="tidegate",tidegate_region="eu",tidegate_node="eu-1"}', values: '1x4 0x60'}
      - {series: 'up{job="tidegate",tidegate_region="us",tidegate_node="us-0"}', values: '1x60'}
      - {series: 'tidegate_ready{job="tidegate",tidegate_region="eu",tidegate_node="eu-0"}', values: '1x4 stale'}
      - {series: 'tidegate_ready{job="tidegate",tidegate_region="eu",tidegate_node="eu-1"}', values: '1x4 stale'}
      - {series: 'tidegate_ready{job="tidegate",tidegate_region="us",tidegate_node="us-0"}', values: '1x60'}
    promql_expr_test:
      - expr: &firing count by (alertname, kind, severity) (ALERTS{alertstate="firing"})
        eval_time: 4m
        exp_samples: []
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="TidegateRegionDown", severity="page"}', value: 1}
      - expr: *firing
        eval_time: 8m
        exp_samples:
          - {labels: '{alertname="TidegateNodeDown", severity="ticket"}', value: 2}
          - {labels: '{alertname="TidegateRegionDown", severity="page"}', value: 1}

  - name: a region has no targets left, since no pod can be scheduled
    interval: 30s
    input_series:
      - {series: 'up{job="tidegate",tidegate_region="eu",tidegate_node="eu-0"}', values: '1x4 stale'}
      - {series: 'up{job="tidegate",tidegate_region="us",tidegate_node="us-0"}', values: '1x200'}
      - {series: 'tidegate_ready{job="tidegate",tidegate_region="eu",tidegate_node="eu-0"}', values: '1x4 stale'}
      - {series: 'tidegate_ready{job="tidegate",tidegate_region="us",tidegate_node="us-0"}', values: '1x200'}
    promql_expr_test:
      - expr: *firing
        eval_time: 4m
        exp_samples: []
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="TidegateRegionDown", severity="page"}', value: 1}
      - expr: *firing
        eval_time: 60m
        exp_samples:
          - {labels: '{alertname="TidegateRegionDown", severity="page"}', value: 1}
      - expr: *firing
        eval_time: 65m
        exp_samples: []

  - name: a node runs, and is not ready
    interval: 30s
    input_series:
      - {series: 'up{job="tidegate",tidegate_region="eu",tidegate_node="eu-0"}', values: '1x60'}
      - {series: 'up{job="tidegate",tidegate_region="eu",tidegate_node="eu-1"}', values: '1x60'}
      - {series: 'tidegate_ready{job="tidegate",tidegate_region="eu",tidegate_node="eu-0"}', values: '1x4 0x60'}
      - {series: 'tidegate_ready{job="tidegate",tidegate_region="eu",tidegate_node="eu-1"}', values: '1x60'}
    promql_expr_test:
      - expr: *firing
        eval_time: 7m
        exp_samples: []
      - expr: *firing
        eval_time: 8m
        exp_samples:
          - {labels: '{alertname="TidegateNodeDown", severity="ticket"}', value: 1}

  - name: Prometheus has no node
    interval: 30s
    input_series:
      - {series: 'up{job="other"}', values: '1x60'}
    promql_expr_test:
      - expr: *firing
        eval_time: 4m30s
        exp_samples: []
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="TidegateNotScraped", severity="ticket"}', value: 1}

  - name: one check in twenty takes 60 ms
    interval: 30s
    input_series:
      - {series: 'up{job="tidegate",tidegate_region="eu",tidegate_node="eu-0"}', values: '1x200'}
      - {series: 'rate_limit_check_seconds_bucket{job="tidegate",tidegate_region="eu",tidegate_node="eu-0",le="0.05"}', values: '0+95x60'}
      - {series: 'rate_limit_check_seconds_bucket{job="tidegate",tidegate_region="eu",tidegate_node="eu-0",le="0.1"}', values: '0+100x60'}
      - {series: 'rate_limit_check_seconds_bucket{job="tidegate",tidegate_region="eu",tidegate_node="eu-0",le="+Inf"}', values: '0+100x60'}
    promql_expr_test:
      - expr: *firing
        eval_time: 10m
        exp_samples: []
      - expr: *firing
        eval_time: 11m
        exp_samples:
          - {labels: '{alertname="TidegateChecksSlow", severity="ticket"}', value: 1}

  - name: Redis is unreachable for 20 minutes, so no node is ready
    interval: 30s
    input_series:
      - {series: 'up{job="tidegate",tidegate_region="eu",tidegate_node="eu-0"}', values: '1x200'}
      - {series: 'tidegate_ready{job="tidegate",tidegate_region="eu",tidegate_node="eu-0"}', values: '1x3 0x39 1x60'}
      - {series: 'tidegate_problem{job="tidegate",tidegate_region="eu",tidegate_node="eu-0",kind="store",severity="critical"}', values: '0x3 1x39 0x60'}
    promql_expr_test:
      - expr: *firing
        eval_time: 3m30s
        exp_samples: []
      - expr: *firing
        eval_time: 4m30s
        exp_samples:
          - {labels: '{alertname="TidegateCritical", kind="store", severity="page"}', value: 1}
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="TidegateCritical", kind="store", severity="page"}', value: 1}
      - expr: *firing
        eval_time: 28m
        exp_samples: []
    alert_rule_test:
      - alertname: TidegateCritical
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: page, tidegate_region: eu, kind: store}
            exp_annotations:
              summary: Region eu has a critical problem (store)
              description: >-
                Limits are not enforced, or requests are wrongly denied. `tidegate status` names the nodes, the cause and
                the remedy. Read the runbook before you restart a node, which can lose usage.
              runbook_url: docs/reference/runbook.md#store

  - name: Redis is slow now and then, and keeps losing data
    interval: 30s
    input_series:
      - {series: 'up{job="tidegate",tidegate_region="eu",tidegate_node="eu-0"}', values: '1x200'}
      - {series: 'tidegate_problem{job="tidegate",tidegate_region="eu",tidegate_node="eu-0",kind="store",severity="critical"}', values: '0 0 0 1 0 0 0 1 0 0 0 1 0 0 0 1 0 0 0 1 0 0 0 1 0 0 0 1 0 0 0 1 0 0 0 1 0 0 0 1 0 0 0 1 0 0 0 1'}
      - {series: 'tidegate_problem{job="tidegate",tidegate_region="eu",tidegate_node="eu-0",kind="recovering",severity="transient"}', values: '0 0 0 1 0 0 0 1 0 0 0 1 0 0 0 1 0 0 0 1 0 0 0 1 0 0 0 1 0 0 0 1 0 0 0 1 0 0 0 1 0 0 0 1 0 0 0 1'}
    promql_expr_test:
      - expr: *firing
        eval_time: 11m
        exp_samples:
          - {labels: '{alertname="TidegateCritical", kind="store", severity="page"}', value: 1}
          - {labels: '{alertname="TidegateCritical", kind="recovering", severity="page"}', value: 1}
      - expr: *firing
        eval_time: 12m30s
        exp_samples:
          - {labels: '{alertname="TidegateCritical", kind="store", severity="page"}', value: 1}
          - {labels: '{alertname="TidegateCritical", kind="recovering", severity="page"}', value: 1}
      - expr: *firing
        eval_time: 23m
        exp_samples:
          - {labels: '{alertname="TidegateCritical", kind="store", severity="page"}', value: 1}
          - {labels: '{alertname="TidegateCritical", kind="recovering", severity="page"}', value: 1}

  - name: each severity waits for its time, and some kinds never fire
    interval: 30s
    input_series:
      - {series: 'up{job="tidegate",tidegate_region="eu",tidegate_node="eu-0"}', values: '1x200'}
      - {series: 'tidegate_problem{job="tidegate",tidegate_region="eu",tidegate_node="eu-0",kind="mismatch",severity="critical"}', values: '1x60'}
      - {series: 'tidegate_problem{job="tidegate",tidegate_region="eu",tidegate_node="eu-0",kind="recovering",severity="transient"}', values: '1x60'}
      - {series: 'tidegate_problem{job="tidegate",tidegate_region="eu",tidegate_node="eu-0",kind="capacity",severity="warning"}', values: '1x60'}
      - {series: 'tidegate_problem{job="tidegate",tidegate_region="eu",tidegate_node="eu-0",kind="rejected_file",severity="error"}', values: '1x60'}
      - {series: 'tidegate_problem{job="tidegate",tidegate_region="eu",tidegate_node="eu-0",kind="policy_drift",severity="error"}', values: '1x60'}
      - {series: 'tidegate_problem{job="tidegate",tidegate_region="eu",tidegate_node="eu-0",kind="clock_skew",severity="warning"}', values: '1x60'}
      - {series: 'tidegate_problem{job="tidegate",tidegate_region="eu",tidegate_node="eu-0",kind="store_settings_unknown",severity="warning"}', values: '1x60'}
      - {series: 'tidegate_problem{job="tidegate",tidegate_region="eu",tidegate_node="eu-0",kind="starting",severity="transient"}', values: '1x60'}
      - {series: 'tidegate_problem{job="tidegate",tidegate_region="eu",tidegate_node="eu-0",kind="store",severity="critical"}', values: '0x60'}
    promql_expr_test:
      - expr: *firing
        eval_time: 1m30s
        exp_samples: []
      - expr: *firing
        eval_time: 4m30s
        exp_samples:
          - {labels: '{alertname="TidegateCritical", kind="mismatch", severity="page"}', value: 1}
          - {labels: '{alertname="TidegateCritical", kind="recovering", severity="page"}', value: 1}
      - expr: *firing
        eval_time: 9m30s
        exp_samples:
          - {labels: '{alertname="TidegateCritical", kind="mismatch", severity="page"}', value: 1}
          - {labels: '{alertname="TidegateCritical", kind="recovering", severity="page"}', value: 1}
          - {labels: '{alertname="TidegateCritical", kind="capacity", severity="page"}', value: 1}
          - {labels: '{alertname="TidegateError", kind="rejected_file", severity="ticket"}', value: 1}
          - {labels: '{alertname="TidegateWarning", kind="clock_skew", severity="ticket"}', value: 1}
      - expr: *firing
        eval_time: 11m
        exp_samples:
          - {labels: '{alertname="TidegateCritical", kind="mismatch", severity="page"}', value: 1}
          - {labels: '{alertname="TidegateCritical", kind="recovering", severity="page"}', value: 1}
          - {labels: '{alertname="TidegateCritical", kind="capacity", severity="page"}', value: 1}
          - {labels: '{alertname="TidegateError", kind="rejected_file", severity="ticket"}', value: 1}
          - {labels: '{alertname="TidegateWarning", kind="clock_skew", severity="ticket"}', value: 1}
          - {labels: '{alertname="TidegateError", kind="policy_drift", severity="ticket"}', value: 1}

  - name: some problems fire however briefly they last
    interval: 30s
    input_series:
      - {series: 'up{job="tidegate",tidegate_region="eu",tidegate_node="eu-0"}', values: '1x200'}
      - {series: 'tidegate_problem{job="tidegate",tidegate_region="eu",tidegate_node="eu-0",kind="quarantine",severity="critical"}', values: '0x9 1 0x60'}
      - {series: 'tidegate_problem{job="tidegate",tidegate_region="eu",tidegate_node="eu-0",kind="disk",severity="error"}', values: '0x9 1 0x60'}
      - {series: 'tidegate_problem{job="tidegate",tidegate_region="eu",tidegate_node="eu-0",kind="bug",severity="warning"}', values: '0x9 1 0x60'}
      - {series: 'tidegate_problem{job="tidegate",tidegate_region="eu",tidegate_node="eu-0",kind="dropped_telemetry",severity="warning"}', values: '0x9 1 0x60'}
      - {series: 'tidegate_problem{job="tidegate",tidegate_region="eu",tidegate_node="eu-0",kind="incomplete_recovery",severity="warning"}', values: '0x9 1 0x60'}
    promql_expr_test:
      - expr: *firing
        eval_time: 4m
        exp_samples: []
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="TidegateCritical", kind="quarantine", severity="page"}', value: 1}
          - {labels: '{alertname="TidegateError", kind="disk", severity="ticket"}', value: 1}
          - {labels: '{alertname="TidegateWarning", kind="bug", severity="ticket"}', value: 1}
          - {labels: '{alertname="TidegateWarning", kind="dropped_telemetry", severity="ticket"}', value: 1}
          - {labels: '{alertname="TidegateWarning", kind="incomplete_recovery", severity="ticket"}', value: 1}
      - expr: *firing
        eval_time: 16m
        exp_samples: []

  - name: a check lacks its key every five minutes
    interval: 30s
    input_series:
      - {series: 'up{job="tidegate",tidegate_region="eu",tidegate_node="eu-0"}', values: '1x200'}
      - {series: 'tidegate_problem{job="tidegate",tidegate_region="eu",tidegate_node="eu-0",kind="missing_key",severity="warning"}', values: '1x3 0x5 1x3 0x5 1x3 0x5 1x3 0x5 1x3 0x5 1x3 0x5'}
    promql_expr_test:
      - expr: *firing
        eval_time: 10m
        exp_samples: []
      - expr: *firing
        eval_time: 14m
        exp_samples:
          - {labels: '{alertname="TidegateWarning", kind="missing_key", severity="ticket"}', value: 1}
      - expr: *firing
        eval_time: 24m
        exp_samples:
          - {labels: '{alertname="TidegateWarning", kind="missing_key", severity="ticket"}', value: 1}

  - name: a region is partitioned, and another gets no acknowledgements
    interval: 30s
    input_series:
      - {series: 'up{job="tidegate",tidegate_region="eu",tidegate_node="eu-0"}', values: '1x200'}
      - {series: 'tidegate_problem{job="tidegate",tidegate_region="eu",tidegate_node="eu-0",kind="silent_region",severity="critical"}', values: '0x3 1x60'}
      - {series: 'tidegate_region_connected{job="tidegate",tidegate_region="eu",tidegate_node="eu-0",region="ap"}', values: '1x3 0x60'}
      - {series: 'tidegate_problem{job="tidegate",tidegate_region="us",tidegate_node="us-0",kind="silent_region",severity="critical"}', values: '0x3 1x60'}
      - {series: 'tidegate_region_connected{job="tidegate",tidegate_region="us",tidegate_node="us-0",region="ap"}', values: '1x60'}
    promql_expr_test:
      - expr: *firing
        eval_time: 3m30s
        exp_samples: []
      - expr: *firing
        eval_time: 4m30s
        exp_samples:
          - {labels: '{alertname="TidegateCritical", kind="silent_region", severity="page"}', value: 1}
      - expr: *firing
        eval_time: 13m
        exp_samples:
          - {labels: '{alertname="TidegateCritical", kind="silent_region", severity="page"}', value: 2}

  - name: overload that recurs between scrapes fires, and one burst does not
    interval: 30s
    input_series:
      - {series: 'up{job="tidegate",tidegate_region="eu",tidegate_node="eu-0"}', values: '1x200'}
      - {series: 'tidegate_problem{job="tidegate",tidegate_region="eu",tidegate_node="eu-0",kind="overload",severity="critical"}', values: '0x30'}
      - {series: 'tidegate_shed_checks_total{job="tidegate",tidegate_region="eu",tidegate_node="eu-0",policy="signup",bottleneck="node"}', values: '0+900x30'}
      - {series: 'tidegate_problem{job="tidegate",tidegate_region="us",tidegate_node="us-0",kind="overload",severity="critical"}', values: '0x4 1 0x25'}
      - {series: 'tidegate_shed_checks_total{job="tidegate",tidegate_region="us",tidegate_node="us-0",policy="signup",bottleneck="node"}', values: '0x4 5000x26'}
    promql_expr_test:
      - expr: *firing
        eval_time: 3m
        exp_samples: []
      - expr: *firing
        eval_time: 4m30s
        exp_samples:
          - {labels: '{alertname="TidegateCritical", kind="overload", severity="page"}', value: 1}
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="TidegateCritical", kind="overload", severity="page"}', value: 1}

  - name: a client invents keys, and Redis would be full after 50 minutes
    interval: 30s
    input_series:
      - {series: 'up{job="tidegate",tidegate_region="eu",tidegate_node="eu-0"}', values: '1x200'}
      - {series: 'tidegate_store_used_bytes{job="tidegate",tidegate_region="eu",tidegate_node="eu-0"}', values: '0+10x100'}
      - {series: 'tidegate_store_max_bytes{job="tidegate",tidegate_region="eu",tidegate_node="eu-0"}', values: '1000x100'}
    promql_expr_test:
      - expr: *firing
        eval_time: 25m
        exp_samples: []
      - expr: *firing
        eval_time: 28m
        exp_samples:
          - {labels: '{alertname="TidegateStoreFilling", severity="page"}', value: 1}

  - name: the memory store fills slowly
    interval: 30s
    input_series:
      - {series: 'up{job="tidegate",tidegate_region="eu",tidegate_node="eu-0"}', values: '1x300'}
      - {series: 'tidegate_store_records{job="tidegate",tidegate_region="eu",tidegate_node="eu-0"}', values: '6900+10x300'}
      - {series: 'tidegate_store_max_records{job="tidegate",tidegate_region="eu",tidegate_node="eu-0"}', values: '10000x300'}
      - {series: 'tidegate_problem{job="tidegate",tidegate_region="eu",tidegate_node="eu-0",kind="store_memory",severity="error"}', values: '0x9 1x290'}
    promql_expr_test:
      - expr: *firing
        eval_time: 9m
        exp_samples: []
      - expr: *firing
        eval_time: 11m
        exp_samples:
          - {labels: '{alertname="TidegateError", kind="store_memory", severity="ticket"}', value: 1}
      - expr: *firing
        eval_time: 135m
        exp_samples:
          - {labels: '{alertname="TidegateError", kind="store_memory", severity="ticket"}', value: 1}
          - {labels: '{alertname="TidegateStoreFilling", severity="page"}', value: 1}

  - name: Redis stays at two thirds of its memory
    interval: 30s
    input_series:
      - {series: 'up{job="tidegate",tidegate_region="eu",tidegate_node="eu-0"}', values: '1x200'}
      - {series: 'tidegate_store_used_bytes{job="tidegate",tidegate_region="eu",tidegate_node="eu-0"}', values: '660x60'}
      - {series: 'tidegate_store_max_bytes{job="tidegate",tidegate_region="eu",tidegate_node="eu-0"}', values: '1000x60'}
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples: []

  - name: a Redis that evicts is full, which is normal until a policy takes most of it
    interval: 30s
    input_series:
      - {series: 'up{job="tidegate",tidegate_region="eu",tidegate_node="eu-0"}', values: '1x200'}
      - {series: 'tidegate_store_used_bytes{job="tidegate",tidegate_region="eu",tidegate_node="eu-0"}', values: '999x60'}
      - {series: 'tidegate_store_max_bytes{job="tidegate",tidegate_region="eu",tidegate_node="eu-0"}', values: '1000x60'}
      - {series: 'tidegate_store_warning{job="tidegate",tidegate_region="eu",tidegate_node="eu-0",kind="eviction"}', values: '1x60'}
      - {series: 'tidegate_problem{job="tidegate",tidegate_region="eu",tidegate_node="eu-0",kind="store_memory",severity="error"}', values: '0x39 1x20'}
    promql_expr_test:
      - expr: *ever
        eval_time: 19m
        exp_samples: []
      - expr: *firing
        eval_time: 22m
        exp_samples:
          - {labels: '{alertname="TidegateStoreFilling", severity="page"}', value: 1}

  - name: a listener's certificate has a day left, and another node's is short-lived
    interval: 30s
    input_series:
      - {series: 'up{job="tidegate",tidegate_region="eu",tidegate_node="eu-0"}', values: '1x200'}
      - {series: 'tidegate_certificate_expiry_timestamp_seconds{job="tidegate",tidegate_region="eu",tidegate_node="eu-0"}', values: '9999999x100'}
      - {series: 'tidegate_listener_certificate_expiry_timestamp_seconds{job="tidegate",tidegate_region="eu",tidegate_node="eu-0"}', values: '87000x100'}
      - {series: 'tidegate_problem{job="tidegate",tidegate_region="eu",tidegate_node="eu-0",kind="certificate_expiring",severity="warning"}', values: '1x100'}
      - {series: 'tidegate_certificate_expiry_timestamp_seconds{job="tidegate",tidegate_region="eu",tidegate_node="eu-1"}', values: '43200x100'}
      - {series: 'tidegate_problem{job="tidegate",tidegate_region="eu",tidegate_node="eu-1",kind="certificate_expiring",severity="warning"}', values: '0x100'}
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="TidegateWarning", kind="certificate_expiring", severity="ticket"}', value: 1}
      - expr: *firing
        eval_time: 22m
        exp_samples:
          - {labels: '{alertname="TidegateWarning", kind="certificate_expiring", severity="ticket"}', value: 1}
          - {labels: '{alertname="TidegateCertificateExpiring", severity="page"}', value: 1}

  - name: a limit was lowered by mistake
    interval: 30s
    input_series:
      - {series: 'up{job="tidegate",tidegate_region="eu",tidegate_node="eu-0"}', values: '1x200'}
      - {series: 'rate_limit_requests_total{job="tidegate",tidegate_region="eu",tidegate_node="eu-0",policy="public-api",limit="hourly",tier="",result="allowed"}', values: '0+95x120 11400+50x60'}
      - {series: 'rate_limit_requests_total{job="tidegate",tidegate_region="eu",tidegate_node="eu-0",policy="public-api",limit="hourly",tier="",result="denied"}', values: '0+5x120 600+50x60'}
      - {series: 'rate_limit_requests_total{job="tidegate",tidegate_region="eu",tidegate_node="eu-0",policy="scrapers",limit="l",tier="",result="allowed"}', values: '0+50x180'}
      - {series: 'rate_limit_requests_total{job="tidegate",tidegate_region="eu",tidegate_node="eu-0",policy="scrapers",limit="l",tier="",result="denied"}', values: '0+50x180'}
    promql_expr_test:
      - expr: *firing
        eval_time: 59m
        exp_samples: []
      - expr: *firing
        eval_time: 70m
        exp_samples:
          - {labels: '{alertname="TidegateHighDenialRate", severity="ticket"}', value: 1}
    alert_rule_test:
      - alertname: TidegateHighDenialRate
        eval_time: 70m
        exp_alerts:
          - exp_labels: {severity: ticket, policy: public-api, limit: hourly}
            exp_annotations:
              summary: Limit public-api/hourly is denying far more requests than usual
              description: >-
                It is denying an additional 45% of its requests. Either a few clients are sending too much and the limit
                is working, or it is too low for paying customers. See who is being denied in any node's console, or
                with `tidegate top --by denied --policy public-api --limit hourly`. Both require `labels` in the policy.
                If the policies changed recently, roll them back.
              runbook_url: docs/reference/runbook.md#tidegatehighdenialrate

  - name: a new limit denies half of all requests
    interval: 30s
    input_series:
      - {series: 'up{job="tidegate",tidegate_region="eu",tidegate_node="eu-0"}', values: '1x200'}
      - {series: 'rate_limit_requests_total{job="tidegate",tidegate_region="eu",tidegate_node="eu-0",policy="public-api",limit="hourly",tier="",result="allowed"}', values: '_x40 0+50x60'}
      - {series: 'rate_limit_requests_total{job="tidegate",tidegate_region="eu",tidegate_node="eu-0",policy="public-api",limit="hourly",tier="",result="denied"}', values: '_x40 0+50x60'}
    promql_expr_test:
      - expr: *firing
        eval_time: 24m
        exp_samples: []
      - expr: *firing
        eval_time: 28m
        exp_samples:
          - {labels: '{alertname="TidegateHighDenialRate", severity="ticket"}', value: 1}

  - name: a limit that always denies half of all requests is silent when the rules are new
    interval: 30s
    input_series:
      - {series: 'up{job="tidegate",tidegate_region="eu",tidegate_node="eu-0"}', values: '1x200'}
      - {series: 'rate_limit_requests_total{job="tidegate",tidegate_region="eu",tidegate_node="eu-0",policy="public-api",limit="hourly",tier="",result="allowed"}', values: '0+50x100'}
      - {series: 'rate_limit_requests_total{job="tidegate",tidegate_region="eu",tidegate_node="eu-0",policy="public-api",limit="hourly",tier="",result="denied"}', values: '0+50x100'}
    promql_expr_test:
      - expr: *firing
        eval_time: 10m
        exp_samples: []
      - expr: *firing
        eval_time: 16m
        exp_samples: []
      - expr: *firing
        eval_time: 22m
        exp_samples: []
      - expr: *firing
        eval_time: 40m
        exp_samples: []

  - name: a few denials at night are silent
    interval: 30s
    input_series:
      - {series: 'up{job="tidegate",tidegate_region="eu",tidegate_node="eu-0"}', values: '1x200'}
      - {series: 'rate_limit_requests_total{job="tidegate",tidegate_region="eu",tidegate_node="eu-0",policy="public-api",limit="hourly",tier="",result="allowed"}', values: '0+1x60'}
      - {series: 'rate_limit_requests_total{job="tidegate",tidegate_region="eu",tidegate_node="eu-0",policy="public-api",limit="hourly",tier="",result="denied"}', values: '0+1x60'}
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples: []

  - name: a strict limit was exceeded
    interval: 30s
    input_series:
      - {series: 'up{job="tidegate",tidegate_region="eu",tidegate_node="eu-0"}', values: '1x200'}
      - {series: 'up{job="tidegate",tidegate_region="us",tidegate_node="us-0"}', values: '1x60'}
      - {series: 'tidegate_allocation_units{job="tidegate",tidegate_region="eu",tidegate_node="eu-0",policy="public-api",limit="hourly"}', values: '500x60'}
      - {series: 'tidegate_over_admitted_total{job="tidegate",tidegate_region="eu",tidegate_node="eu-0",policy="public-api",limit="hourly"}', values: '0x9 3x60'}
      - {series: 'tidegate_over_admitted_total{job="tidegate",tidegate_region="us",tidegate_node="us-0",policy="public-api",limit="hourly"}', values: '0x9 3x60'}
      - {series: 'rate_limit_requests_total{job="tidegate",tidegate_region="eu",tidegate_node="eu-0",policy="public-api",limit="hourly",tier="",result="allowed"}', values: '0+1000x60'}
      - {series: 'tidegate_over_admitted_total{job="tidegate",tidegate_region="eu",tidegate_node="eu-0",policy="eventual",limit="l"}', values: '0x9 3x60'}
    promql_expr_test:
      - expr: *firing
        eval_time: 4m
        exp_samples: []
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="TidegateStrictLimitExceeded", severity="page"}', value: 1}

  - name: an eventual limit is exceeded by a tenth
    interval: 30s
    input_series:
      - {series: 'up{job="tidegate",tidegate_region="eu",tidegate_node="eu-0"}', values: '1x200'}
      - {series: 'tidegate_over_admitted_total{job="tidegate",tidegate_region="eu",tidegate_node="eu-0",policy="public-api",limit="hourly"}', values: '0+100x60'}
      - {series: 'rate_limit_requests_total{job="tidegate",tidegate_region="eu",tidegate_node="eu-0",policy="public-api",limit="hourly",tier="",result="allowed"}', values: '0+1000x60'}
      - {series: 'tidegate_over_admitted_total{job="tidegate",tidegate_region="eu",tidegate_node="eu-0",policy="normal",limit="l"}', values: '0+5x60'}
      - {series: 'rate_limit_requests_total{job="tidegate",tidegate_region="eu",tidegate_node="eu-0",policy="normal",limit="l",tier="",result="allowed"}', values: '0+1000x60'}
    promql_expr_test:
      - expr: *firing
        eval_time: 4m
        exp_samples: []
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="TidegateLimitExceeded", severity="ticket"}', value: 1}

  - name: checks match no policy on every node of a region, and on one node of another
    interval: 30s
    input_series:
      - {series: 'up{job="tidegate",tidegate_region="eu",tidegate_node="eu-0"}', values: '1x200'}
      - {series: 'tidegate_problem{job="tidegate",tidegate_region="eu",tidegate_node="eu-0",kind="unmatched_checks",severity="warning"}', values: '1x200'}
      - {series: 'tidegate_problem{job="tidegate",tidegate_region="us",tidegate_node="us-0",kind="unmatched_checks",severity="warning"}', values: '1x200'}
      - {series: 'tidegate_problem{job="tidegate",tidegate_region="us",tidegate_node="us-1",kind="unmatched_checks",severity="warning"}', values: '0x200'}
    promql_expr_test:
      - expr: *firing
        eval_time: 55m
        exp_samples: []
      - expr: *firing
        eval_time: 65m
        exp_samples:
          - {labels: '{alertname="TidegateWarning", severity="ticket", kind="unmatched_checks"}', value: 1}
