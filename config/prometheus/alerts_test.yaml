# Unit tests for alerts.yaml. Run them with: promtool test rules config/prometheus/alerts_test.yaml
rule_files:
  - alerts.yaml
evaluation_interval: 1m

tests:
  - interval: 1m
    input_series:
      - series: 'oncegate_unknown_records{job="oncegate",instance="proxy-1",route="pay"}'
        values: '0 50+0x30 0'
      - series: 'oncegate_unknown_records{job="oncegate",instance="proxy-2",route="pay"}'
        values: '0 50+0x30 0'
      - series: 'oncegate_unknown_oldest_age_seconds{job="oncegate",instance="proxy-1",route="pay"}'
        values: '0+60x31 0'
      - series: 'oncegate_unknown_oldest_age_seconds{job="oncegate",instance="proxy-2",route="pay"}'
        values: '0+60x31 0'
      # On `pay`, one of the instances refuses a retry every four minutes, from minute 2 to 22.
      - series: 'oncegate_blocked_retries_total{job="oncegate",instance="proxy-1",route="pay"}'
        values: '0 0 1+0x7 2+0x7 3+0x14'
      - series: 'oncegate_blocked_retries_total{job="oncegate",instance="proxy-2",route="pay"}'
        values: '0+0x5 1+0x7 2+0x7 3+0x10'
    alert_rule_test:
      - eval_time: 16m
        alertname: OncegateClientBlocked
        exp_alerts: []
      - eval_time: 17m
        alertname: OncegateClientBlocked
        exp_alerts:
          - exp_labels:
              job: oncegate
              route: pay
              severity: page
            exp_annotations:
              summary: "Unknown outcomes block clients on route pay"
              description: "Retries have been refused in every 5 minutes for 15 minutes. Run `oncegate keys list --state unknown` and follow docs/guides/unknown-outcomes.md."
              runbook: docs/troubleshooting.md#outcome-unknown
      - eval_time: 29m
        alertname: OncegateClientBlocked
        exp_alerts: []
      - eval_time: 15m
        alertname: OncegateOutcomeUnknown
        exp_alerts: []
      - eval_time: 16m
        alertname: OncegateOutcomeUnknown
        exp_alerts:
          - exp_labels:
              job: oncegate
              route: pay
              severity: ticket
            exp_annotations:
              summary: "Requests with an unknown outcome on route pay: 50"
              description: "The API may or may not have executed it. By default, retries get 409 until the record is resolved or expires. Run `oncegate keys list --state unknown` and follow docs/guides/unknown-outcomes.md."
              runbook: docs/troubleshooting.md#outcome-unknown
      - eval_time: 32m
        alertname: OncegateOutcomeUnknown
        exp_alerts: []

  # `pay` fails from minute 1 to 10. `refund` has two bursts, which each span the start of a minute.
  - interval: 1m
    input_series:
      - series: 'oncegate_requests_failing{job="oncegate",instance="proxy-1",route="pay"}'
        values: '0 1+0x14 0+0x4'
      - series: 'oncegate_requests_failing{job="oncegate",instance="proxy-1",route="refund"}'
        values: '0 1+0x6 0 1+0x6 0+0x4'
      - series: 'oncegate_failed_requests_total{job="oncegate",instance="proxy-1",route="pay"}'
        values: '0+10x10 100+0x9'
      - series: 'oncegate_failed_requests_total{job="oncegate",instance="proxy-1",route="refund"}'
        values: '0 5 10+0x6 15 20+0x10'
    alert_rule_test:
      - eval_time: 7m
        alertname: OncegateRequestsFailing
        exp_alerts: []
      - eval_time: 8m
        alertname: OncegateRequestsFailing
        exp_alerts: &requests_failing
          - exp_labels:
              job: oncegate
              instance: proxy-1
              route: pay
              severity: page
            exp_annotations:
              summary: "Requests on route pay are failing on proxy-1"
              description: "Many requests with a key get a 5xx, from oncegate or from the API. Run `oncegate report` on this instance, which names the party and the cause."
              runbook: docs/troubleshooting.md#requests-are-failing
      - eval_time: 10m
        alertname: OncegateRequestsFailing
        exp_alerts: *requests_failing
      - eval_time: 12m
        alertname: OncegateRequestsFailing
        exp_alerts: []

  # An outage in minutes 1 to 3 keeps the gauge at 1 until minute 9.
  - interval: 1m
    input_series:
      - series: 'oncegate_requests_failing{job="oncegate",instance="proxy-1",route="pay"}'
        values: '0 1+0x8 0'
      - series: 'oncegate_failed_requests_total{job="oncegate",instance="proxy-1",route="pay"}'
        values: '0+10x3 30+0x6'
    alert_rule_test:
      - eval_time: 8m
        alertname: OncegateRequestsFailing
        exp_alerts: []
      - eval_time: 9m
        alertname: OncegateRequestsFailing
        exp_alerts: []

  # A new instance fails a batch of requests every four minutes.
  - interval: 1m
    input_series:
      - series: 'oncegate_requests_failing{job="oncegate",instance="proxy-1",route="pay"}'
        values: '1+0x8'
      - series: 'oncegate_failed_requests_total{job="oncegate",instance="proxy-1",route="pay"}'
        values: '5+0x3 10+0x3 15'
    alert_rule_test:
      - eval_time: 4m
        alertname: OncegateRequestsFailing
        exp_alerts: []
      - eval_time: 8m
        alertname: OncegateRequestsFailing
        exp_alerts: *requests_failing

  # proxy-1 restarts four times, and is down in minute 5. proxy-2 is deployed and rolled back. api-1 is no oncegate.
  - interval: 1m
    input_series:
      - series: 'process_start_time_seconds{job="oncegate",instance="proxy-1"}'
        values: '0+60x4 stale 240+0x9'
      - series: 'oncegate_build_info{job="oncegate",instance="proxy-1"}'
        values: '1+0x4 stale 1+0x9'
      - series: 'process_start_time_seconds{job="oncegate",instance="proxy-2"}'
        values: '0 60 60 180+0x12'
      - series: 'oncegate_build_info{job="oncegate",instance="proxy-2"}'
        values: '1+0x15'
      - series: 'process_start_time_seconds{job="api",instance="api-1"}'
        values: '0+60x15'
    alert_rule_test:
      - eval_time: 3m
        alertname: OncegateCrashLooping
        exp_alerts: []
      - eval_time: 4m
        alertname: OncegateCrashLooping
        exp_alerts: &crash_looping
          - exp_labels:
              job: oncegate
              instance: proxy-1
              severity: page
            exp_annotations:
              summary: "proxy-1 has restarted 4 times in 10 minutes"
              description: "Each crash can leave requests with an unknown outcome, and resets the report. Read the end of the previous log, and check the memory limit."
              runbook: docs/troubleshooting.md#an-instance-keeps-restarting
      - eval_time: 5m
        alertname: OncegateCrashLooping
        exp_alerts: *crash_looping
      - eval_time: 11m
        alertname: OncegateCrashLooping
        exp_alerts: []

  # A record is a day old, and retries are refused only in minutes 3 to 5 and in minute 18.
  - interval: 1m
    input_series:
      - series: 'oncegate_unknown_records{job="oncegate",instance="proxy-1",route="pay"}'
        values: '1+0x30'
      - series: 'oncegate_unknown_oldest_age_seconds{job="oncegate",instance="proxy-1",route="pay"}'
        values: '86400+60x30'
      - series: 'oncegate_blocked_retries_total{job="oncegate",instance="proxy-1",route="pay"}'
        values: '0 0 0 1 2 3+0x12 4+0x12'
    alert_rule_test:
      - eval_time: 4m
        alertname: OncegateClientBlocked
        exp_alerts: []
      - eval_time: 19m
        alertname: OncegateClientBlocked
        exp_alerts: []

  - interval: 1m
    input_series:
      - series: 'oncegate_unknown_expiring_records{job="oncegate",instance="proxy-1",route="pay"}'
        values: '0 2 0'
      - series: 'oncegate_unknown_expiring_records{job="oncegate",instance="proxy-2",route="pay"}'
        values: '0 2 0'
    alert_rule_test:
      - eval_time: 0m
        alertname: OncegateUnknownRecordExpiring
        exp_alerts: []
      - eval_time: 1m
        alertname: OncegateUnknownRecordExpiring
        exp_alerts:
          - exp_labels:
              job: oncegate
              route: pay
              severity: ticket
            exp_annotations:
              summary: "Unknown records that expire soon on route pay: 2"
              description: "Less than a quarter of the retention is left. After it ends, a retry executes again. Run `oncegate keys list --state unknown` and resolve the records."
              runbook: docs/troubleshooting.md#outcome-unknown
      - eval_time: 2m
        alertname: OncegateUnknownRecordExpiring
        exp_alerts: []

  - interval: 1m
    input_series:
      - series: 'oncegate_unknown_index_complete{job="oncegate",instance="proxy-1"}'
        values: '0+0x20 1'
    alert_rule_test:
      - eval_time: 10m
        alertname: OncegateUnknownCountIncomplete
        exp_alerts: []
      - eval_time: 16m
        alertname: OncegateUnknownCountIncomplete
        exp_alerts:
          - exp_labels:
              job: oncegate
              instance: proxy-1
              severity: ticket
            exp_annotations:
              summary: "proxy-1 cannot count all unknown records"
              description: "The index of unresolved records is unreadable, still being rebuilt, or has more than 20,000 entries. Run `oncegate doctor` and `oncegate keys list --state unknown`."
              runbook: docs/troubleshooting.md#unknown-outcomes-cannot-be-counted
      - eval_time: 21m
        alertname: OncegateUnknownCountIncomplete
        exp_alerts: []

  - interval: 1m
    input_series:
      - series: 'oncegate_suspected_duplicates_total{job="oncegate",instance="proxy-1",route="pay"}'
        values: '0 0 1+0x70'
      - series: 'oncegate_suspected_duplicates_total{job="oncegate",instance="proxy-2",route="pay"}'
        values: '1+0x72'
      - series: 'oncegate_suspected_duplicates_total{job="oncegate",instance="proxy-3",route="pay"}'
        values: '0+0x72'
      - series: 'process_start_time_seconds{job="oncegate",instance="proxy-2"}'
        values: '0+0x72'
    alert_rule_test:
      - eval_time: 5m
        alertname: OncegateSuspectedDuplicates
        exp_alerts:
          - exp_labels:
              job: oncegate
              instance: proxy-1
              route: pay
              severity: ticket
            exp_annotations:
              summary: "Retries on route pay may be executing again under another credential"
              description: "The same key and request executed for two callers. If credentials change between attempts, set `scope` to `forward-auth` or `jwt:sub`, or `key.uniqueness` to `global` for random keys (docs/guides/caller-scope.md). Two callers can also really send the same request."
              runbook: docs/troubleshooting.md#the-retry-looked-like-another-operation
          - exp_labels:
              job: oncegate
              instance: proxy-2
              route: pay
              severity: ticket
            exp_annotations:
              summary: "Retries on route pay may be executing again under another credential"
              description: "The same key and request executed for two callers. If credentials change between attempts, set `scope` to `forward-auth` or `jwt:sub`, or `key.uniqueness` to `global` for random keys (docs/guides/caller-scope.md). Two callers can also really send the same request."
              runbook: docs/troubleshooting.md#the-retry-looked-like-another-operation
      - eval_time: 70m
        alertname: OncegateSuspectedDuplicates
        exp_alerts: []

  - interval: 1m
    input_series:
      - series: 'oncegate_probe_control_failures_total{job="oncegate",instance="proxy-1",route="pay"}'
        values: '0 0 1+0x70'
      - series: 'oncegate_probe_control_failures_total{job="oncegate",instance="proxy-2",route="pay"}'
        values: '1+0x72'
      - series: 'oncegate_probe_control_failures_total{job="oncegate",instance="proxy-3",route="pay"}'
        values: '0+0x72'
      - series: 'process_start_time_seconds{job="oncegate",instance="proxy-2"}'
        values: '0+0x72'
    alert_rule_test:
      - eval_time: 5m
        alertname: OncegateProbeControlFailed
        exp_alerts:
          - exp_labels:
              job: oncegate
              instance: proxy-1
              route: pay
              severity: ticket
            exp_annotations:
              summary: "The probe of route pay finds operations that do not exist"
              description: "Its verdicts are ignored, so unknown outcomes need an operator. Correct `probe.path`, or set `probe.match` (docs/guides/probes.md)."
              runbook: docs/troubleshooting.md#a-probe-fails-its-checks
          - exp_labels:
              job: oncegate
              instance: proxy-2
              route: pay
              severity: ticket
            exp_annotations:
              summary: "The probe of route pay finds operations that do not exist"
              description: "Its verdicts are ignored, so unknown outcomes need an operator. Correct `probe.path`, or set `probe.match` (docs/guides/probes.md)."
              runbook: docs/troubleshooting.md#a-probe-fails-its-checks
      - eval_time: 70m
        alertname: OncegateProbeControlFailed
        exp_alerts: []

  - interval: 1m
    input_series:
      - series: 'oncegate_released_but_executed_total{job="oncegate",instance="proxy-1",route="pay"}'
        values: '0 0 1+0x70'
      - series: 'oncegate_released_but_executed_total{job="oncegate",instance="proxy-2",route="pay"}'
        values: '1+0x72'
      - series: 'oncegate_released_but_executed_total{job="oncegate",instance="proxy-3",route="pay"}'
        values: '0+0x72'
      - series: 'process_start_time_seconds{job="oncegate",instance="proxy-2"}'
        values: '0+0x72'
    alert_rule_test:
      - eval_time: 5m
        alertname: OncegateReleasedButExecuted
        exp_alerts:
          - exp_labels:
              job: oncegate
              instance: proxy-1
              route: pay
              severity: ticket
            exp_annotations:
              summary: "Route pay releases the keys of operations that have executed"
              description: "Their retries execute again. The report on this instance names the status or condition that must not release a key (docs/reference/report.md)."
              runbook: docs/troubleshooting.md#the-key-was-released
          - exp_labels:
              job: oncegate
              instance: proxy-2
              route: pay
              severity: ticket
            exp_annotations:
              summary: "Route pay releases the keys of operations that have executed"
              description: "Their retries execute again. The report on this instance names the status or condition that must not release a key (docs/reference/report.md)."
              runbook: docs/troubleshooting.md#the-key-was-released
      - eval_time: 70m
        alertname: OncegateReleasedButExecuted
        exp_alerts: []

  - interval: 1m
    input_series:
      - series: 'oncegate_probe_checks_total{job="oncegate",instance="proxy-1",route="pay",verdict="inconclusive"}'
        values: '0 1 2 3+0x70'
      - series: 'oncegate_probe_checks_total{job="oncegate",instance="proxy-1",route="pay",verdict="executed"}'
        values: '0+0x73'
      - series: 'oncegate_probe_checks_total{job="oncegate",instance="proxy-2",route="pay",verdict="inconclusive"}'
        values: '3+0x73'
      # Only two checks, and checks of which others succeed.
      - series: 'oncegate_probe_checks_total{job="oncegate",instance="proxy-3",route="pay",verdict="inconclusive"}'
        values: '0 1 2+0x71'
      - series: 'oncegate_probe_checks_total{job="oncegate",instance="proxy-4",route="pay",verdict="inconclusive"}'
        values: '0+1x73'
      - series: 'oncegate_probe_checks_total{job="oncegate",instance="proxy-4",route="pay",verdict="executed"}'
        values: '0+5x73'
      - series: 'process_start_time_seconds{job="oncegate",instance="proxy-2"}'
        values: '0+0x72'
    alert_rule_test:
      - eval_time: 5m
        alertname: OncegateProbeInconclusive
        exp_alerts:
          - exp_labels:
              job: oncegate
              instance: proxy-1
              route: pay
              severity: ticket
            exp_annotations:
              summary: "The checks of the probe of route pay are inconclusive"
              description: "At least three checks in the last hour decided nothing, and none succeeded, so unknown outcomes may need an operator. The oncegate log has the cause (docs/guides/probes.md)."
              runbook: docs/troubleshooting.md#a-probe-fails-its-checks
          - exp_labels:
              job: oncegate
              instance: proxy-2
              route: pay
              severity: ticket
            exp_annotations:
              summary: "The checks of the probe of route pay are inconclusive"
              description: "At least three checks in the last hour decided nothing, and none succeeded, so unknown outcomes may need an operator. The oncegate log has the cause (docs/guides/probes.md)."
              runbook: docs/troubleshooting.md#a-probe-fails-its-checks
      - eval_time: 70m
        alertname: OncegateProbeInconclusive
        exp_alerts: []

  - interval: 1m
    input_series:
      - series: 'oncegate_probe_checks_total{job="oncegate",instance="proxy-1",route="pay",verdict="not_executed"}'
        values: '0 0 1+0x70'
      - series: 'oncegate_probe_checks_total{job="oncegate",instance="proxy-1",route="pay",verdict="executed"}'
        values: '0+1x72'
      - series: 'oncegate_probe_checks_total{job="oncegate",instance="proxy-2",route="pay",verdict="not_executed"}'
        values: '1+0x72'
      - series: 'process_start_time_seconds{job="oncegate",instance="proxy-2"}'
        values: '0+0x72'
    alert_rule_test:
      - eval_time: 5m
        alertname: OncegateProbeMissed
        exp_alerts:
          - exp_labels:
              job: oncegate
              instance: proxy-1
              route: pay
              verdict: not_executed
              severity: page
            exp_annotations:
              summary: "The probe of route pay did not find an operation that the API had confirmed"
              description: "Either the API did not keep it, or the probe is wrong and could cause duplicates. For an hour, this instance executes no unknown outcome of the route again. Run `oncegate report` on it, which names the record."
              runbook: docs/troubleshooting.md#a-probe-fails-its-checks
          - exp_labels:
              job: oncegate
              instance: proxy-2
              route: pay
              verdict: not_executed
              severity: page
            exp_annotations:
              summary: "The probe of route pay did not find an operation that the API had confirmed"
              description: "Either the API did not keep it, or the probe is wrong and could cause duplicates. For an hour, this instance executes no unknown outcome of the route again. Run `oncegate report` on it, which names the record."
              runbook: docs/troubleshooting.md#a-probe-fails-its-checks
      - eval_time: 70m
        alertname: OncegateProbeMissed
        exp_alerts: []

  - interval: 1m
    input_series:
      - series: 'oncegate_replayed_server_errors_total{job="oncegate",instance="proxy-1",route="pay"}'
        values: '0+1x20 20+0x10'
      - series: 'oncegate_replayed_server_errors_total{job="oncegate",instance="proxy-1",route="refund"}'
        values: '0+1x8 8+0x22'
    alert_rule_test:
      - eval_time: 15m
        alertname: OncegateServerErrorReplayed
        exp_alerts: []
      - eval_time: 16m
        alertname: OncegateServerErrorReplayed
        exp_alerts:
          - exp_labels:
              job: oncegate
              route: pay
              severity: page
            exp_annotations:
              summary: "Retries on route pay get a stored server error"
              description: "The API returned a 5xx, which retries get until the record expires. List them with `oncegate keys list --route 'pay' --state completed --status 5xx`, and follow docs/guides/unknown-outcomes.md."
              runbook: docs/troubleshooting.md#other-responses
      - eval_time: 26m
        alertname: OncegateServerErrorReplayed
        exp_alerts: []

  # `pay` has one replay, in minute 2. That of `refund` precedes the first scrape.
  - interval: 1m
    input_series:
      - series: 'oncegate_replayed_server_errors_total{job="oncegate",instance="proxy-1",route="pay"}'
        values: '0 0 1+0x70'
      - series: 'oncegate_replayed_server_errors_total{job="oncegate",instance="proxy-2",route="refund"}'
        values: '1+0x72'
      - series: 'process_start_time_seconds{job="oncegate",instance="proxy-2"}'
        values: '0+0x72'
    alert_rule_test:
      - eval_time: 1m
        alertname: OncegateServerErrorsStored
        exp_alerts:
          - exp_labels:
              job: oncegate
              route: refund
              severity: ticket
            exp_annotations:
              summary: "Route refund stored or replayed server errors in the last hour"
              description: "The API returned a 5xx, which retries get until the record expires. List them with `oncegate keys list --route 'refund' --state completed --status 5xx`, and follow docs/guides/unknown-outcomes.md."
              runbook: docs/troubleshooting.md#other-responses
      - eval_time: 60m
        alertname: OncegateServerErrorsStored
        exp_alerts:
          - exp_labels:
              job: oncegate
              route: pay
              severity: ticket
            exp_annotations:
              summary: "Route pay stored or replayed server errors in the last hour"
              description: "The API returned a 5xx, which retries get until the record expires. List them with `oncegate keys list --route 'pay' --state completed --status 5xx`, and follow docs/guides/unknown-outcomes.md."
              runbook: docs/troubleshooting.md#other-responses
      - eval_time: 63m
        alertname: OncegateServerErrorsStored
        exp_alerts: []

  # Nothing is replayed. `pay` stores ten errors four times: before the first scrape, on two instances together, on
  # an instance to which a reload adds the route, and around a restart. `refund` stores nine at a time.
  - interval: 1m
    input_series:
      - series: 'oncegate_stored_server_errors_total{job="oncegate",instance="proxy-1",route="pay"}'
        values: '10+0x69 15+0x139 21+0x4 4+0x70'
      - series: 'oncegate_stored_server_errors_total{job="oncegate",instance="proxy-2",route="pay"}'
        values: '0+0x69 5+0x215'
      - series: 'oncegate_stored_server_errors_total{job="oncegate",instance="proxy-3",route="pay"}'
        values: '_x140 10+0x145'
      - series: 'oncegate_stored_server_errors_total{job="oncegate",instance="proxy-2",route="refund"}'
        values: '0 9+0x68 18+0x215'
      - series: 'process_start_time_seconds{job="oncegate",instance="proxy-1"}'
        values: '0+0x214 12900+0x70'
      - series: 'process_start_time_seconds{job="oncegate",instance="proxy-2"}'
        values: '0+0x285'
      - series: 'process_start_time_seconds{job="oncegate",instance="proxy-3"}'
        values: '0+0x285'
    alert_rule_test:
      - eval_time: 1m
        alertname: OncegateServerErrorsStored
        exp_alerts: &stored_on_pay
          - exp_labels:
              job: oncegate
              route: pay
              severity: ticket
            exp_annotations:
              summary: "Route pay stored or replayed server errors in the last hour"
              description: "The API returned a 5xx, which retries get until the record expires. List them with `oncegate keys list --route 'pay' --state completed --status 5xx`, and follow docs/guides/unknown-outcomes.md."
              runbook: docs/troubleshooting.md#other-responses
      - eval_time: 65m
        alertname: OncegateServerErrorsStored
        exp_alerts: []
      - eval_time: 71m
        alertname: OncegateServerErrorsStored
        exp_alerts: *stored_on_pay
      - eval_time: 135m
        alertname: OncegateServerErrorsStored
        exp_alerts: []
      - eval_time: 141m
        alertname: OncegateServerErrorsStored
        exp_alerts: *stored_on_pay
      - eval_time: 212m
        alertname: OncegateServerErrorsStored
        exp_alerts: []
      - eval_time: 216m
        alertname: OncegateServerErrorsStored
        exp_alerts: *stored_on_pay
      - eval_time: 280m
        alertname: OncegateServerErrorsStored
        exp_alerts: []

  - interval: 1m
    input_series:
      - series: 'oncegate_fence_rejections_total{job="oncegate",instance="proxy-1",route="pay"}'
        values: '0 0 1 1 1 1 1 1 1 1 1 1 1 1 1 1 1 1 1 1 1'
    alert_rule_test:
      - eval_time: 0m
        alertname: OncegateMayHaveRunTwice
        exp_alerts: []
      - eval_time: 5m
        alertname: OncegateMayHaveRunTwice
        exp_alerts:
          - exp_labels:
              job: oncegate
              instance: proxy-1
              route: pay
              severity: page
            exp_annotations:
              summary: "A request on route pay finished after its claim was taken over or resolved"
              description: "The operation may have executed twice. The oncegate log has the record ID and the stored outcome. Check your API for a duplicate."
              runbook: docs/troubleshooting.md#an-unknown-outcome-executed-again
      - eval_time: 20m
        alertname: OncegateMayHaveRunTwice
        exp_alerts: []

  - interval: 1m
    input_series:
      - series: 'oncegate_records_recreated_total{job="oncegate",instance="proxy-1",route="pay"}'
        values: '0 0 1 1 1 1 1 1 1 1 1 1 1 1 1 1 1 1 1 1 1'
    alert_rule_test:
      - eval_time: 0m
        alertname: OncegateStoreLostRecord
        exp_alerts: []
      - eval_time: 5m
        alertname: OncegateStoreLostRecord
        exp_alerts:
          - exp_labels:
              job: oncegate
              instance: proxy-1
              route: pay
              severity: page
            exp_annotations:
              summary: "The store lost the record of a running request on route pay"
              description: "Unless an operator released it, other records may be lost too. Check the store for restarts, and its persistence and eviction settings (docs/guides/redis.md)."
              runbook: docs/troubleshooting.md#the-record-was-gone
      - eval_time: 20m
        alertname: OncegateStoreLostRecord
        exp_alerts: []

  # One loss before the first scrape, and another after 20 minutes.
  - interval: 1m
    input_series:
      - series: 'oncegate_store_data_loss_total{job="oncegate",instance="proxy-1"}'
        values: '1+0x19 2+0x15'
      - series: 'process_start_time_seconds{job="oncegate",instance="proxy-1"}'
        values: '0+0x35'
    alert_rule_test:
      - eval_time: 0m
        alertname: OncegateStoreDataLoss
        exp_alerts:
          - exp_labels:
              job: oncegate
              instance: proxy-1
              severity: page
            exp_annotations:
              summary: "The store of proxy-1 has lost records"
              description: "New keys get 503 for `store.quarantine`. After that, retries of lost keys execute again. Fix the cause shown in the oncegate log, and check your API for duplicates (docs/reference/redis.md#data-loss-detection)."
              runbook: docs/troubleshooting.md#the-record-was-gone
      - eval_time: 19m
        alertname: OncegateStoreDataLoss
        exp_alerts: []
      - eval_time: 20m
        alertname: OncegateStoreDataLoss
        exp_alerts:
          - exp_labels:
              job: oncegate
              instance: proxy-1
              severity: page
            exp_annotations:
              summary: "The store of proxy-1 has lost records"
              description: "New keys get 503 for `store.quarantine`. After that, retries of lost keys execute again. Fix the cause shown in the oncegate log, and check your API for duplicates (docs/reference/redis.md#data-loss-detection)."
              runbook: docs/troubleshooting.md#the-record-was-gone
      - eval_time: 35m
        alertname: OncegateStoreDataLoss
        exp_alerts: []

  - interval: 1m
    input_series:
      - series: 'oncegate_store_usage_ratio{job="oncegate",instance="proxy-1"}'
        values: '0.4 0.49 0.51'
    alert_rule_test:
      - eval_time: 1m
        alertname: OncegateStoreFilling
        exp_alerts: []
      - eval_time: 2m
        alertname: OncegateStoreFilling
        exp_alerts:
          - exp_labels:
              job: oncegate
              instance: proxy-1
              severity: ticket
            exp_annotations:
              summary: "The store of proxy-1 is more than half full"
              description: "New keys will be rejected as it fills. Raise maxmemory with CONFIG SET and in Redis's configuration, raise `store.max_size`, shorten `retention`, or look for records to purge with `oncegate keys purge --status 4xx --newer-than 1h --dry-run` (docs/reference/redis.md#sizing)."
              runbook: docs/troubleshooting.md#the-store-is-filling

  - interval: 1m
    input_series:
      - series: 'oncegate_store_up{job="oncegate",instance="proxy-1",backend="redis"}'
        values: '1 1 0 0 0 0 1 1 1'
    alert_rule_test:
      - eval_time: 0m
        alertname: OncegateStoreDown
        exp_alerts: []
      - eval_time: 5m
        alertname: OncegateStoreDown
        exp_alerts:
          - exp_labels:
              job: oncegate
              instance: proxy-1
              backend: redis
              severity: page
            exp_annotations:
              summary: "The redis store of proxy-1 is not responding"
              description: "Requests with a key get 503 and are not executed, or are forwarded unprotected on routes with `store_down = \"bypass\"`. Run `oncegate doctor`."
              runbook: docs/troubleshooting.md#store-unavailable
      - eval_time: 8m
        alertname: OncegateStoreDown
        exp_alerts: []

  - interval: 1m
    input_series:
      - series: 'oncegate_store_errors_total{job="oncegate",instance="proxy-1",op="claim",backend="file",kind="frozen"}'
        values: '0 0 0 4 8 0 0 0 0 0 0 0 0'
      - series: 'oncegate_store_errors_total{job="oncegate",instance="proxy-1",op="claim",backend="file",kind="indeterminate"}'
        values: '0 9 9 9 9 9 9 9 9 9 9 9 9'
    alert_rule_test:
      - eval_time: 2m
        alertname: OncegateStoreFrozen
        exp_alerts: []
      - eval_time: 4m
        alertname: OncegateStoreFrozen
        exp_alerts:
          - exp_labels:
              job: oncegate
              instance: proxy-1
              severity: page
            exp_annotations:
              summary: "proxy-1 has stopped writing to its store and needs a restart"
              description: "A sync or another operation on the store file failed, or the file was replaced. New keys are rejected and outcomes are not stored. Repair the disk or free up space, then restart oncegate."
              runbook: docs/troubleshooting.md#store-unavailable
      - eval_time: 11m
        alertname: OncegateStoreFrozen
        exp_alerts: []

  - interval: 1m
    input_series:
      - series: 'oncegate_store_claims_suspended{job="oncegate",instance="proxy-1",reason="full"}'
        values: '0 0 1 1 1 1 0 0 0'
      - series: 'oncegate_store_claims_suspended{job="oncegate",instance="proxy-1",reason="data_unverified"}'
        values: '1 0x7'
    alert_rule_test:
      - eval_time: 0m
        alertname: OncegateNewKeysSuspended
        exp_alerts: []
      - eval_time: 5m
        alertname: OncegateNewKeysSuspended
        exp_alerts:
          - exp_labels:
              job: oncegate
              instance: proxy-1
              reason: full
              severity: page
            exp_annotations:
              summary: "proxy-1 is rejecting new keys (full)"
              description: "Requests with a new key get 503. Check the oncegate log for the cause, and see docs/reference/admin-api.md#readiness-reasons."
              runbook: docs/troubleshooting.md#store-unavailable
      - eval_time: 8m
        alertname: OncegateNewKeysSuspended
        exp_alerts: []

  - interval: 1m
    input_series:
      - series: 'oncegate_store_info{job="oncegate",instance="proxy-1",backend="redis",id="aaaa"}'
        values: '1x20'
      - series: 'oncegate_store_info{job="oncegate",instance="proxy-2",backend="redis",id="aaaa"}'
        values: '1x20'
      - series: 'oncegate_store_info{job="oncegate",instance="proxy-3",backend="redis",id="bbbb"}'
        values: '1x12 stale'
      - series: 'oncegate_store_info{job="other-api",instance="proxy-4",backend="redis",id="cccc"}'
        values: '1x20'
    alert_rule_test:
      - eval_time: 9m
        alertname: OncegateStoresDiffer
        exp_alerts: []
      - eval_time: 11m
        alertname: OncegateStoresDiffer
        exp_alerts:
          - exp_labels:
              job: oncegate
              severity: page
            exp_annotations:
              summary: "The instances of oncegate use 2 different stores"
              description: "A retry that reaches an instance with another store executes again. Merge the stores (docs/guides/migrate.md), and then give all instances the same `store.url` and `store.namespace`. The label `id` of oncegate_store_info shows which of them differ."
              runbook: docs/troubleshooting.md#instances-use-different-stores
      - eval_time: 15m
        alertname: OncegateStoresDiffer
        exp_alerts: []

  # A reload reaches the second instance late.
  - interval: 1m
    input_series:
      - series: 'oncegate_store_info{job="oncegate",instance="proxy-1",backend="redis",id="aaaa"}'
        values: '1x20'
      - series: 'oncegate_protection_info{job="oncegate",instance="proxy-1",digest="11"}'
        values: '1x20'
      - series: 'oncegate_store_info{job="oncegate",instance="proxy-2",backend="redis",id="aaaa"}'
        values: '1x20'
      - series: 'oncegate_protection_info{job="oncegate",instance="proxy-2",digest="22"}'
        values: '1x12 stale'
      - series: 'oncegate_protection_info{job="oncegate",instance="proxy-2",digest="11"}'
        values: '_x13 1x7'
    alert_rule_test:
      - eval_time: 9m
        alertname: OncegateInstancesDiffer
        exp_alerts: []
      - eval_time: 11m
        alertname: OncegateInstancesDiffer
        exp_alerts:
          - exp_labels:
              job: oncegate
              id: aaaa
              severity: page
            exp_annotations:
              summary: "The instances of oncegate differ in their ID settings, or in what they protect"
              description: "A retry that reaches another instance executes again. Run `oncegate report`, which says what differs on which instances, and see docs/guides/several-instances.md before you change them."
              runbook: docs/troubleshooting.md#instances-differ
      - eval_time: 14m
        alertname: OncegateInstancesDiffer
        exp_alerts: []

  # Nothing enforces, so the store has no ID. Other hash keys change every digest, but fire only one alert.
  - interval: 1m
    input_series:
      - series: 'oncegate_protection_info{job="oncegate",instance="proxy-1",digest="11"}'
        values: '1x20'
      - series: 'oncegate_protection_info{job="oncegate",instance="proxy-1",route="pay",digest="33"}'
        values: '1x20'
      - series: 'oncegate_protection_info{job="oncegate",instance="proxy-2",digest="22"}'
        values: '1x20'
      - series: 'oncegate_protection_info{job="oncegate",instance="proxy-2",route="pay",digest="44"}'
        values: '1x20'
    alert_rule_test:
      - eval_time: 11m
        alertname: OncegateInstancesDiffer
        exp_alerts:
          - exp_labels:
              job: oncegate
              severity: page
            exp_annotations:
              summary: "The instances of oncegate differ in their ID settings, or in what they protect"
              description: "A retry that reaches another instance executes again. Run `oncegate report`, which says what differs on which instances, and see docs/guides/several-instances.md before you change them."
              runbook: docs/troubleshooting.md#instances-differ

  # Only a route in shadow mode has other ID settings.
  - interval: 1m
    input_series:
      - series: 'oncegate_store_info{job="oncegate",instance="proxy-1",backend="redis",id="aaaa"}'
        values: '1x20'
      - series: 'oncegate_protection_info{job="oncegate",instance="proxy-1",digest="11"}'
        values: '1x20'
      - series: 'oncegate_protection_info{job="oncegate",instance="proxy-1",route="pay",digest="33"}'
        values: '1x20'
      - series: 'oncegate_store_info{job="oncegate",instance="proxy-2",backend="redis",id="aaaa"}'
        values: '1x20'
      - series: 'oncegate_protection_info{job="oncegate",instance="proxy-2",digest="11"}'
        values: '1x20'
      - series: 'oncegate_protection_info{job="oncegate",instance="proxy-2",route="pay",digest="44"}'
        values: '1x20'
    alert_rule_test:
      - eval_time: 11m
        alertname: OncegateInstancesDiffer
        exp_alerts:
          - exp_labels:
              job: oncegate
              id: aaaa
              severity: page
            exp_annotations:
              summary: "The instances of oncegate differ in their ID settings, or in what they protect"
              description: "A retry that reaches another instance executes again. Run `oncegate report`, which says what differs on which instances, and see docs/guides/several-instances.md before you change them."
              runbook: docs/troubleshooting.md#instances-differ

  # A new route in shadow mode, an older build, another store, and a copy of the store in another job do not count.
  - interval: 1m
    input_series:
      - series: 'oncegate_store_info{job="oncegate",instance="proxy-1",backend="redis",id="aaaa"}'
        values: '1x20'
      - series: 'oncegate_protection_info{job="oncegate",instance="proxy-1",digest="11"}'
        values: '1x20'
      - series: 'oncegate_protection_info{job="oncegate",instance="proxy-1",route="pay",digest="33"}'
        values: '1x20'
      - series: 'oncegate_store_info{job="oncegate",instance="proxy-2",backend="redis",id="aaaa"}'
        values: '1x20'
      - series: 'oncegate_protection_info{job="oncegate",instance="proxy-2",digest="11"}'
        values: '1x20'
      - series: 'oncegate_store_info{job="oncegate",instance="older",backend="redis",id="aaaa"}'
        values: '1x20'
      - series: 'oncegate_store_info{job="oncegate",instance="other-api",backend="redis",id="bbbb"}'
        values: '1x20'
      - series: 'oncegate_protection_info{job="oncegate",instance="other-api",digest="22"}'
        values: '1x20'
      - series: 'oncegate_store_info{job="staging",instance="copy",backend="redis",id="aaaa"}'
        values: '1x20'
      - series: 'oncegate_protection_info{job="staging",instance="copy",digest="22"}'
        values: '1x20'
    alert_rule_test:
      - eval_time: 11m
        alertname: OncegateInstancesDiffer
        exp_alerts: []

  - interval: 1m
    input_series:
      - series: 'oncegate_bypassed_requests_total{job="oncegate",instance="proxy-1",route="pay"}'
        values: '0 0 0 1 2 3 3 3 3 3 3 3 3 3 3 3'
    alert_rule_test:
      - eval_time: 0m
        alertname: OncegateBypassInUse
        exp_alerts: []
      - eval_time: 5m
        alertname: OncegateBypassInUse
        exp_alerts:
          - exp_labels:
              job: oncegate
              instance: proxy-1
              route: pay
              severity: page
            exp_annotations:
              summary: "Requests on route pay are being forwarded unprotected"
              description: "The store is unavailable and the route has `store_down = \"bypass\"`. Retries will execute again until the store recovers."
              runbook: docs/troubleshooting.md#the-request-was-not-protected
      - eval_time: 14m
        alertname: OncegateBypassInUse
        exp_alerts: []

  - interval: 1m
    input_series:
      - series: 'oncegate_jwks_refresh_failing{job="oncegate",instance="proxy-1"}'
        values: '0 1x20 0 0'
    alert_rule_test:
      - eval_time: 10m
        alertname: OncegateJwksRefreshFailing
        exp_alerts: []
      - eval_time: 20m
        alertname: OncegateJwksRefreshFailing
        exp_alerts:
          - exp_labels:
              job: oncegate
              instance: proxy-1
              severity: page
            exp_annotations:
              summary: "proxy-1 cannot refresh its JWT signing keys"
              description: "Cached keys are used for up to a day. After that, the instance is not ready and routes with a JWT scope return 503 identity-unavailable. Check the log and jwt.jwks."
              runbook: docs/troubleshooting.md#identity-unavailable
      - eval_time: 23m
        alertname: OncegateJwksRefreshFailing
        exp_alerts: []

  - interval: 1m
    input_series:
      - series: 'oncegate_pending_outcome_writes{job="oncegate",instance="proxy-1"}'
        values: '0 2 2 2 2 2 2 0 0'
    alert_rule_test:
      - eval_time: 0m
        alertname: OncegateOutcomeWritesPending
        exp_alerts: []
      - eval_time: 5m
        alertname: OncegateOutcomeWritesPending
        exp_alerts:
          - exp_labels:
              job: oncegate
              instance: proxy-1
              severity: ticket
            exp_annotations:
              summary: "2 outcomes on proxy-1 are waiting to be stored"
              description: "Restore the store before restarting this instance. If it exits first, these outcomes become unknown."
              runbook: docs/troubleshooting.md#store-unavailable
      - eval_time: 8m
        alertname: OncegateOutcomeWritesPending
        exp_alerts: []

  - interval: 1m
    input_series:
      - series: 'oncegate_leases_lost_total{job="oncegate",instance="proxy-1",route="pay"}'
        values: '0 0 1 1 1 1 1 1 1 1 1 1 1 1 1 1 1 1 1 1 1'
    alert_rule_test:
      - eval_time: 0m
        alertname: OncegateLeasesLost
        exp_alerts: []
      - eval_time: 5m
        alertname: OncegateLeasesLost
        exp_alerts:
          - exp_labels:
              job: oncegate
              instance: proxy-1
              route: pay
              severity: ticket
            exp_annotations:
              summary: "A lease on route pay expired or was taken over during execution"
              description: "oncegate could not renew the lease in time. Check for CPU throttling and store latency, or increase `lease`."
              runbook: docs/troubleshooting.md#requests-are-slow
      - eval_time: 20m
        alertname: OncegateLeasesLost
        exp_alerts: []

  - interval: 1m
    input_series:
      - series: 'oncegate_limits_reached_total{job="oncegate",instance="proxy-1",limit="max_executions"}'
        values: '0+5x12 60x20'
      - series: 'oncegate_limits_reached_total{job="oncegate",instance="proxy-1",limit="waiters"}'
        values: '0x30'
    alert_rule_test:
      - eval_time: 0m
        alertname: OncegateLimitReached
        exp_alerts: []
      - eval_time: 10m
        alertname: OncegateLimitReached
        exp_alerts:
          - exp_labels:
              job: oncegate
              instance: proxy-1
              limit: max_executions
              severity: ticket
            exp_annotations:
              summary: "proxy-1 is rejecting requests because of the max_executions limit"
              description: "Clients get 503 overloaded, 409 for the waiters limit, or an aborted response for unread_response. Raise the limit, add instances, or find the source of the load."
              runbook: docs/troubleshooting.md#overloaded
      - eval_time: 30m
        alertname: OncegateLimitReached
        exp_alerts: []

  - interval: 1m
    input_series:
      - series: 'oncegate_waiters{job="oncegate",instance="proxy-1",route="pay"}'
        values: '600x4 10x8'
      - series: 'oncegate_waiters{job="oncegate",instance="proxy-1",route="refund"}'
        values: '300x4 10x8'
      - series: 'oncegate_waiters_limit{job="oncegate",instance="proxy-1"}'
        values: '1024x12'
    alert_rule_test:
      - eval_time: 0m
        alertname: OncegateWaitersSaturated
        exp_alerts: []
      - eval_time: 4m
        alertname: OncegateWaitersSaturated
        exp_alerts:
          - exp_labels:
              job: oncegate
              instance: proxy-1
              severity: ticket
            exp_annotations:
              summary: "Waiting retries on proxy-1 exceed 80% of limits.waiters"
              description: "Check for a slow API or a client that retries too aggressively. At the limit, further retries get 409 without waiting."
              runbook: docs/troubleshooting.md#overloaded
      - eval_time: 10m
        alertname: OncegateWaitersSaturated
        exp_alerts: []

  - interval: 1m
    input_series:
      - series: 'oncegate_upstream_failures_total{job="oncegate",instance="proxy-1",upstream="default",phase="connect"}'
        values: '0+3x12 36x20'
      - series: 'oncegate_upstream_failures_total{job="oncegate",instance="proxy-1",upstream="default",phase="headers"}'
        values: '0+3x30'
      - series: 'oncegate_upstream_unreachable{job="oncegate",instance="proxy-1"}'
        values: '0 1x11 0x30'
      - series: 'oncegate_upstream_down{job="oncegate",instance="proxy-1"}'
        values: '0x32 1x10'
    alert_rule_test:
      - eval_time: 5m
        alertname: OncegateUpstreamUnreachable
        exp_alerts: []
      - eval_time: 6m
        alertname: OncegateUpstreamUnreachable
        exp_alerts: &unreachable
          - exp_labels:
              job: oncegate
              instance: proxy-1
              severity: page
            exp_annotations:
              summary: "proxy-1 cannot connect to the API, or its health check fails"
              description: "Requests get 502 upstream-unreachable and are safe to retry. Check upstream.url and that the API is running."
              runbook: docs/troubleshooting.md#upstream-unreachable
      - eval_time: 13m
        alertname: OncegateUpstreamUnreachable
        exp_alerts: []
      - eval_time: 40m
        alertname: OncegateUpstreamUnreachable
        exp_alerts: *unreachable

  # The API of proxy-1 restarts twice, a minute apart. So does that of proxy-2, which gets no request
  # afterwards. The API of proxy-3 is down for four minutes.
  - interval: 1m
    input_series:
      - series: 'oncegate_upstream_failures_total{job="oncegate",instance="proxy-1",upstream="default",phase="connect"}'
        values: '0 50 100+0x10'
      - series: 'oncegate_upstream_unreachable{job="oncegate",instance="proxy-1"}'
        values: '0 1 1 0x9'
      - series: 'oncegate_upstream_failures_total{job="oncegate",instance="proxy-2",upstream="default",phase="connect"}'
        values: '0 1 2+0x10'
      - series: 'oncegate_upstream_unreachable{job="oncegate",instance="proxy-2"}'
        values: '0 1x11'
      - series: 'oncegate_upstream_failures_total{job="oncegate",instance="proxy-3",upstream="default",phase="connect"}'
        values: '0+50x5 250+0x6'
      - series: 'oncegate_upstream_unreachable{job="oncegate",instance="proxy-3"}'
        values: '0 1x4 0x6'
    alert_rule_test:
      - eval_time: 6m
        alertname: OncegateUpstreamUnreachable
        exp_alerts: []
      - eval_time: 8m
        alertname: OncegateUpstreamUnreachable
        exp_alerts: []

  - interval: 1m
    input_series:
      - series: 'oncegate_overhead_seconds_bucket{job="oncegate",instance="proxy-1",route="pay",outcome="executed",le="0.005"}'
        values: '0+90x25'
      - series: 'oncegate_overhead_seconds_bucket{job="oncegate",instance="proxy-1",route="pay",outcome="executed",le="0.01"}'
        values: '0+100x25'
      - series: 'oncegate_overhead_seconds_bucket{job="oncegate",instance="proxy-1",route="pay",outcome="executed",le="+Inf"}'
        values: '0+100x25'
    alert_rule_test:
      - eval_time: 0m
        alertname: OncegateOverheadHigh
        exp_alerts: []
      - eval_time: 20m
        alertname: OncegateOverheadHigh
        exp_alerts:
          - exp_labels:
              job: oncegate
              instance: proxy-1
              severity: ticket
            exp_annotations:
              summary: "p99 proxy overhead on proxy-1 is above 5 ms"
              description: "The usual cause is store latency: check oncegate_store_operation_seconds. Raise this threshold if you use the embedded store on a slow disk."
              runbook: docs/troubleshooting.md#requests-are-slow

  - interval: 1m
    input_series:
      - series: 'oncegate_config_last_reload_successful{job="oncegate",instance="proxy-1"}'
        values: '1 0 0 0 0 0 0 0 1 1'
    alert_rule_test:
      - eval_time: 0m
        alertname: OncegateConfigReloadFailed
        exp_alerts: []
      - eval_time: 7m
        alertname: OncegateConfigReloadFailed
        exp_alerts:
          - exp_labels:
              job: oncegate
              instance: proxy-1
              severity: ticket
            exp_annotations:
              summary: "The last configuration reload on proxy-1 failed"
              description: "The previous configuration is still active, but a restart may fail. Check the log or run `oncegate doctor`."
              runbook: docs/troubleshooting.md#a-reload-fails
      - eval_time: 9m
        alertname: OncegateConfigReloadFailed
        exp_alerts: []

  - interval: 1m
    input_series:
      # The certificate is valid for nine days and is renewed after four.
      - series: 'oncegate_tls_certificate_expiry_timestamp_seconds{job="oncegate",instance="proxy-1",certificate="server.tls"}'
        values: '777600+0x5760 9000000+0x240'
      - series: 'oncegate_tls_certificate_expiry_timestamp_seconds{job="oncegate",instance="proxy-1",certificate="upstream.tls"}'
        values: '9000000+0x6000'
    alert_rule_test:
      - eval_time: 47h
        alertname: OncegateCertificateExpiresSoon
        exp_alerts: []
      - eval_time: 72h
        alertname: OncegateCertificateExpiresSoon
        exp_alerts:
          - exp_labels:
              job: oncegate
              instance: proxy-1
              certificate: server.tls
              severity: ticket
            exp_annotations:
              summary: "The server.tls certificate on proxy-1 expires in 6d 0h 0m 0s"
              description: "Replace the certificate. A new server.tls file is loaded automatically, upstream.tls needs SIGHUP, and store.tls needs a restart."
              runbook: docs/troubleshooting.md#a-certificate-expires
      - eval_time: 97h
        alertname: OncegateCertificateExpiresSoon
        exp_alerts: []

  # Requests without a key have the same outcome as bypassed ones.
  - interval: 1m
    input_series:
      - series: 'oncegate_requests_total{job="oncegate",instance="proxy-1",route="pay",mode="enforce",outcome="unprotected"}'
        values: '0+10x20'
      - series: 'oncegate_bypassed_requests_total{job="oncegate",instance="proxy-1",route="pay"}'
        values: '0x20'
    alert_rule_test:
      - eval_time: 20m
        alertname: OncegateBypassInUse
        exp_alerts: []

  # A first attempt's 502 has the same outcome and problem as a blocked retry.
  - interval: 1m
    input_series:
      - series: 'oncegate_requests_total{job="oncegate",instance="proxy-1",route="pay",mode="enforce",outcome="unknown"}'
        values: '0+10x20'
      - series: 'oncegate_problems_total{job="oncegate",instance="proxy-1",route="pay",problem="outcome-unknown"}'
        values: '0+10x20'
      - series: 'oncegate_blocked_retries_total{job="oncegate",instance="proxy-1",route="pay"}'
        values: '0x20'
    alert_rule_test:
      - eval_time: 20m
        alertname: OncegateClientBlocked
        exp_alerts: []

  # A retry that waits for its original polls the store, which counts as overhead.
  - interval: 1m
    input_series:
      - series: 'oncegate_overhead_seconds_bucket{job="oncegate",instance="proxy-1",route="pay",outcome="replayed",le="0.005"}'
        values: '0x20'
      - series: 'oncegate_overhead_seconds_bucket{job="oncegate",instance="proxy-1",route="pay",outcome="replayed",le="0.1"}'
        values: '0+10x20'
      - series: 'oncegate_overhead_seconds_bucket{job="oncegate",instance="proxy-1",route="pay",outcome="replayed",le="+Inf"}'
        values: '0+10x20'
    alert_rule_test:
      - eval_time: 20m
        alertname: OncegateOverheadHigh
        exp_alerts: []
