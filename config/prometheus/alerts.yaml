# Prometheus alerting rules for oncegate. Add this file to `rule_files`; see docs/guides/monitoring.md.
#
# severity "page": a client is blocked, an operation may be duplicated, or requests are being rejected.
# severity "ticket": investigate within a working day.
# runbook: the section that explains the alert, as a path in the repository and the release archive.
groups:
  - name: oncegate
    rules:
      - alert: OncegateClientBlocked
        expr: sum by (job, route) (increase(oncegate_blocked_retries_total[5m])) > 0
        for: 15m
        labels:
          severity: page
        annotations:
          summary: "Unknown outcomes block clients on route {{ $labels.route }}"
          description: "Retries have been refused in every 5 minutes for 15 minutes. Run `oncegate keys list --state unknown` and follow docs/guides/unknown-outcomes.md."
          runbook: docs/troubleshooting.md#outcome-unknown

      # The gauge covers up to six minutes, so one burst keeps it at 1 for that long. It must have been 1 for seven.
      # With `for`, every pause of two minutes between a quiet route's requests would start that wait again.
      - alert: OncegateRequestsFailing
        expr: >-
          min_over_time(oncegate_requests_failing[7m]) == 1
          and oncegate_requests_failing offset 7m == 1
          and increase(oncegate_failed_requests_total[2m]) > 0
        labels:
          severity: page
        annotations:
          summary: "Requests on route {{ $labels.route }} are failing on {{ $labels.instance }}"
          description: "Many requests with a key get a 5xx, from oncegate or from the API. Run `oncegate report` on this instance, which names the party and the cause."
          runbook: docs/troubleshooting.md#requests-are-failing

      # Other programs export process_start_time_seconds too. The second range also matches an instance that is down.
      - alert: OncegateCrashLooping
        expr: >-
          changes(process_start_time_seconds[10m]) > 3
          and on (job, instance) count_over_time(oncegate_build_info[10m])
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.instance }} has restarted {{ $value }} times in 10 minutes"
          description: "Each crash can leave requests with an unknown outcome, and resets the report. Read the end of the previous log, and check the memory limit."
          runbook: docs/troubleshooting.md#an-instance-keeps-restarting

      # Instances that share a store count the same records, so use max.
      # A probe or a late response has 15 minutes to resolve an outcome.
      - alert: OncegateOutcomeUnknown
        expr: max by (job, route) (oncegate_unknown_records and oncegate_unknown_oldest_age_seconds > 900)
        labels:
          severity: ticket
        annotations:
          summary: "Requests with an unknown outcome on route {{ $labels.route }}: {{ $value }}"
          description: "The API may or may not have executed it. By default, retries get 409 until the record is resolved or expires. Run `oncegate keys list --state unknown` and follow docs/guides/unknown-outcomes.md."
          runbook: docs/troubleshooting.md#outcome-unknown

      - alert: OncegateUnknownRecordExpiring
        expr: max by (job, route) (oncegate_unknown_expiring_records) > 0
        labels:
          severity: ticket
        annotations:
          summary: "Unknown records that expire soon on route {{ $labels.route }}: {{ $value }}"
          description: "Less than a quarter of the retention is left. After it ends, a retry executes again. Run `oncegate keys list --state unknown` and resolve the records."
          runbook: docs/troubleshooting.md#outcome-unknown

      - alert: OncegateUnknownCountIncomplete
        expr: oncegate_unknown_index_complete == 0
        for: 15m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }} cannot count all unknown records"
          description: "The index of unresolved records is unreadable, still being rebuilt, or has more than 20,000 entries. Run `oncegate doctor` and `oncegate keys list --state unknown`."
          runbook: docs/troubleshooting.md#unknown-outcomes-cannot-be-counted

      # These four also cover events before the instance's first scrape.
      - alert: OncegateSuspectedDuplicates
        expr: >-
          increase(oncegate_suspected_duplicates_total[1h]) > 0
          or (oncegate_suspected_duplicates_total > 0 and on (job, instance) time() - process_start_time_seconds < 3600)
        labels:
          severity: ticket
        annotations:
          summary: "Retries on route {{ $labels.route }} may be executing again under another credential"
          description: "The same key and request executed for two callers. If credentials change between attempts, set `scope` to `forward-auth` or `jwt:sub`, or `key.uniqueness` to `global` for random keys (docs/guides/caller-scope.md). Two callers can also really send the same request."
          runbook: docs/troubleshooting.md#the-retry-looked-like-another-operation

      - alert: OncegateReleasedButExecuted
        expr: >-
          increase(oncegate_released_but_executed_total[1h]) > 0
          or (oncegate_released_but_executed_total > 0 and on (job, instance) time() - process_start_time_seconds < 3600)
        labels:
          severity: ticket
        annotations:
          summary: "Route {{ $labels.route }} releases the keys of operations that have executed"
          description: "Their retries execute again. The report on this instance names the status or condition that must not release a key (docs/reference/report.md)."
          runbook: docs/troubleshooting.md#the-key-was-released

      - alert: OncegateProbeControlFailed
        expr: >-
          increase(oncegate_probe_control_failures_total[1h]) > 0
          or (oncegate_probe_control_failures_total > 0 and on (job, instance) time() - process_start_time_seconds < 3600)
        labels:
          severity: ticket
        annotations:
          summary: "The probe of route {{ $labels.route }} finds operations that do not exist"
          description: "Its verdicts are ignored, so unknown outcomes need an operator. Correct `probe.path`, or set `probe.match` (docs/guides/probes.md)."
          runbook: docs/troubleshooting.md#a-probe-fails-its-checks

      - alert: OncegateProbeInconclusive
        expr: >-
          sum by (job, instance, route) (
            increase(oncegate_probe_checks_total{verdict="inconclusive"}[1h]) >= 3
            or (oncegate_probe_checks_total{verdict="inconclusive"} >= 3 and on (job, instance) time() - process_start_time_seconds < 3600)
          )
          unless on (job, instance, route) increase(oncegate_probe_checks_total{verdict!="inconclusive"}[1h]) > 0
        labels:
          severity: ticket
        annotations:
          summary: "The checks of the probe of route {{ $labels.route }} are inconclusive"
          description: "At least three checks in the last hour decided nothing, and none succeeded, so unknown outcomes may need an operator. The oncegate log has the cause (docs/guides/probes.md)."
          runbook: docs/troubleshooting.md#a-probe-fails-its-checks

      # The second term covers a miss before the instance's first scrape, where increase() sees no change.
      - alert: OncegateProbeMissed
        expr: >-
          increase(oncegate_probe_checks_total{verdict="not_executed"}[1h]) > 0
          or (oncegate_probe_checks_total{verdict="not_executed"} > 0 and on (job, instance) time() - process_start_time_seconds < 3600)
        labels:
          severity: page
        annotations:
          summary: "The probe of route {{ $labels.route }} did not find an operation that the API had confirmed"
          description: "Either the API did not keep it, or the probe is wrong and could cause duplicates. For an hour, this instance executes no unknown outcome of the route again. Run `oncegate report` on it, which names the record."
          runbook: docs/troubleshooting.md#a-probe-fails-its-checks

      # This fires at one replay, or at ten stored errors, because most clients do not retry a 500. increase() misses
      # what precedes a counter's first scrape, so the counter of a new instance or route is used as it is.
      - alert: OncegateServerErrorsStored
        expr: >-
          sum by (job, route) (
            increase(oncegate_replayed_server_errors_total[1h]) > 0
            or (oncegate_replayed_server_errors_total > 0 and on (job, instance) time() - process_start_time_seconds < 3600)
          )
          or sum by (job, route) (
            (
              oncegate_stored_server_errors_total and on (job, instance) time() - process_start_time_seconds < 3600
              unless resets(oncegate_stored_server_errors_total[1h]) > 0
            )
            or (
              oncegate_stored_server_errors_total and on (job, instance) process_start_time_seconds offset 1h
              unless oncegate_stored_server_errors_total offset 1h
            )
            or increase(oncegate_stored_server_errors_total[1h])
          ) >= 10
        labels:
          severity: ticket
        annotations:
          summary: "Route {{ $labels.route }} stored or replayed server errors in the last hour"
          description: "The API returned a 5xx, which retries get until the record expires. List them with `oncegate keys list --route '{{ $labels.route }}' --state completed --status 5xx`, and follow docs/guides/unknown-outcomes.md."
          runbook: docs/troubleshooting.md#other-responses

      - alert: OncegateServerErrorReplayed
        expr: sum by (job, route) (increase(oncegate_replayed_server_errors_total[5m])) > 0
        for: 15m
        labels:
          severity: page
        annotations:
          summary: "Retries on route {{ $labels.route }} get a stored server error"
          description: "The API returned a 5xx, which retries get until the record expires. List them with `oncegate keys list --route '{{ $labels.route }}' --state completed --status 5xx`, and follow docs/guides/unknown-outcomes.md."
          runbook: docs/troubleshooting.md#other-responses

      - alert: OncegateMayHaveRunTwice
        expr: sum by (job, instance, route) (increase(oncegate_fence_rejections_total[10m])) > 0
        labels:
          severity: page
        annotations:
          summary: "A request on route {{ $labels.route }} finished after its claim was taken over or resolved"
          description: "The operation may have executed twice. The oncegate log has the record ID and the stored outcome. Check your API for a duplicate."
          runbook: docs/troubleshooting.md#an-unknown-outcome-executed-again

      - alert: OncegateStoreLostRecord
        expr: sum by (job, instance, route) (increase(oncegate_records_recreated_total[10m])) > 0
        labels:
          severity: page
        annotations:
          summary: "The store lost the record of a running request on route {{ $labels.route }}"
          description: "Unless an operator released it, other records may be lost too. Check the store for restarts, and its persistence and eviction settings (docs/guides/redis.md)."
          runbook: docs/troubleshooting.md#the-record-was-gone

      # The second term covers an instance that finds a loss before its first scrape, where increase() sees no change.
      - alert: OncegateStoreDataLoss
        expr: increase(oncegate_store_data_loss_total[10m]) > 0 or (oncegate_store_data_loss_total > 0 and on (job, instance) time() - process_start_time_seconds < 600)
        labels:
          severity: page
        annotations:
          summary: "The store of {{ $labels.instance }} has lost records"
          description: "New keys get 503 for `store.quarantine`. After that, retries of lost keys execute again. Fix the cause shown in the oncegate log, and check your API for duplicates (docs/reference/redis.md#data-loss-detection)."
          runbook: docs/troubleshooting.md#the-record-was-gone

      # There is no `for`, because a flood of requests can fill the rest within minutes.
      - alert: OncegateStoreFilling
        expr: max by (job, instance) (max_over_time(oncegate_store_usage_ratio[5m])) > 0.5
        labels:
          severity: ticket
        annotations:
          summary: "The store of {{ $labels.instance }} is more than half full"
          description: "New keys will be rejected as it fills. Raise maxmemory with CONFIG SET and in Redis's configuration, raise `store.max_size`, shorten `retention`, or look for records to purge with `oncegate keys purge --status 4xx --newer-than 1h --dry-run` (docs/reference/redis.md#sizing)."
          runbook: docs/troubleshooting.md#the-store-is-filling

      - alert: OncegateStoreDown
        expr: oncegate_store_up == 0
        for: 1m
        labels:
          severity: page
        annotations:
          summary: "The {{ $labels.backend }} store of {{ $labels.instance }} is not responding"
          description: "Requests with a key get 503 and are not executed, or are forwarded unprotected on routes with `store_down = \"bypass\"`. Run `oncegate doctor`."
          runbook: docs/troubleshooting.md#store-unavailable

      - alert: OncegateStoreFrozen
        expr: sum by (job, instance) (increase(oncegate_store_errors_total{kind="frozen"}[5m])) > 0
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.instance }} has stopped writing to its store and needs a restart"
          description: "A sync or another operation on the store file failed, or the file was replaced. New keys are rejected and outcomes are not stored. Repair the disk or free up space, then restart oncegate."
          runbook: docs/troubleshooting.md#store-unavailable

      - alert: OncegateNewKeysSuspended
        expr: oncegate_store_claims_suspended == 1
        for: 1m
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.instance }} is rejecting new keys ({{ $labels.reason }})"
          description: "Requests with a new key get 503. Check the oncegate log for the cause, and see docs/reference/admin-api.md#readiness-reasons."
          runbook: docs/troubleshooting.md#store-unavailable

      - alert: OncegateStoresDiffer
        expr: count by (job) (count by (job, id) (oncegate_store_info)) > 1
        for: 10m
        labels:
          severity: page
        annotations:
          summary: "The instances of {{ $labels.job }} use {{ $value }} different stores"
          description: "A retry that reaches an instance with another store executes again. Merge the stores (docs/guides/migrate.md), and then give all instances the same `store.url` and `store.namespace`. The label `id` of oncegate_store_info shows which of them differ."
          runbook: docs/troubleshooting.md#instances-use-different-stores

      # This counts the digests among the instances of one store. A store has no ID until a route enforces, so the `or`
      # keeps the instances without one.
      - alert: OncegateInstancesDiffer
        expr: >-
          max by (job, id) (
            count by (job, id, route) (
              count by (job, id, route, digest) (
                oncegate_protection_info * on (job, instance) group_left (id) oncegate_store_info
                or on (job, instance) oncegate_protection_info
              )
            )
          ) > 1
        for: 10m
        labels:
          severity: page
        annotations:
          summary: "The instances of {{ $labels.job }} differ in their ID settings, or in what they protect"
          description: "A retry that reaches another instance executes again. Run `oncegate report`, which says what differs on which instances, and see docs/guides/several-instances.md before you change them."
          runbook: docs/troubleshooting.md#instances-differ

      - alert: OncegateBypassInUse
        expr: sum by (job, instance, route) (increase(oncegate_bypassed_requests_total[5m])) > 0
        labels:
          severity: page
        annotations:
          summary: "Requests on route {{ $labels.route }} are being forwarded unprotected"
          description: "The store is unavailable and the route has `store_down = \"bypass\"`. Retries will execute again until the store recovers."
          runbook: docs/troubleshooting.md#the-request-was-not-protected

      - alert: OncegateOutcomeWritesPending
        expr: oncegate_pending_outcome_writes > 0
        for: 2m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $value }} outcomes on {{ $labels.instance }} are waiting to be stored"
          description: "Restore the store before restarting this instance. If it exits first, these outcomes become unknown."
          runbook: docs/troubleshooting.md#store-unavailable

      - alert: OncegateLeasesLost
        expr: sum by (job, instance, route) (increase(oncegate_leases_lost_total[10m])) > 0
        labels:
          severity: ticket
        annotations:
          summary: "A lease on route {{ $labels.route }} expired or was taken over during execution"
          description: "oncegate could not renew the lease in time. Check for CPU throttling and store latency, or increase `lease`."
          runbook: docs/troubleshooting.md#requests-are-slow

      - alert: OncegateLimitReached
        expr: sum by (job, instance, limit) (increase(oncegate_limits_reached_total[5m])) > 0
        for: 5m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }} is rejecting requests because of the {{ $labels.limit }} limit"
          description: "Clients get 503 overloaded, 409 for the waiters limit, or an aborted response for unread_response. Raise the limit, add instances, or find the source of the load."
          runbook: docs/troubleshooting.md#overloaded

      - alert: OncegateWaitersSaturated
        expr: sum by (job, instance) (oncegate_waiters) > 0.8 * sum by (job, instance) (oncegate_waiters_limit)
        for: 2m
        labels:
          severity: ticket
        annotations:
          summary: "Waiting retries on {{ $labels.instance }} exceed 80% of limits.waiters"
          description: "Check for a slow API or a client that retries too aggressively. At the limit, further retries get 409 without waiting."
          runbook: docs/troubleshooting.md#overloaded

      # Without requests, nothing resets oncegate_upstream_unreachable, so recent failures must confirm it.
      - alert: OncegateUpstreamUnreachable
        expr: |
          sum by (job, instance) (oncegate_upstream_unreachable) > 0
            and sum by (job, instance) (increase(oncegate_upstream_failures_total{phase="connect"}[2m])) > 0
          or sum by (job, instance) (oncegate_upstream_down) > 0
        for: 5m
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.instance }} cannot connect to the API, or its health check fails"
          description: "Requests get 502 upstream-unreachable and are safe to retry. Check upstream.url and that the API is running."
          runbook: docs/troubleshooting.md#upstream-unreachable

      - alert: OncegateOverheadHigh
        expr: histogram_quantile(0.99, sum by (job, instance, le) (rate(oncegate_overhead_seconds_bucket{outcome=~"executed|unrecorded"}[10m]))) > 0.005
        for: 10m
        labels:
          severity: ticket
        annotations:
          summary: "p99 proxy overhead on {{ $labels.instance }} is above 5 ms"
          description: "The usual cause is store latency: check oncegate_store_operation_seconds. Raise this threshold if you use the embedded store on a slow disk."
          runbook: docs/troubleshooting.md#requests-are-slow

      - alert: OncegateJwksRefreshFailing
        expr: oncegate_jwks_refresh_failing == 1
        for: 15m
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.instance }} cannot refresh its JWT signing keys"
          description: "Cached keys are used for up to a day. After that, the instance is not ready and routes with a JWT scope return 503 identity-unavailable. Check the log and jwt.jwks."
          runbook: docs/troubleshooting.md#identity-unavailable

      - alert: OncegateConfigReloadFailed
        expr: oncegate_config_last_reload_successful == 0
        for: 5m
        labels:
          severity: ticket
        annotations:
          summary: "The last configuration reload on {{ $labels.instance }} failed"
          description: "The previous configuration is still active, but a restart may fail. Check the log or run `oncegate doctor`."
          runbook: docs/troubleshooting.md#a-reload-fails

      # Lower the 7-day threshold if you use short-lived certificates.
      - alert: OncegateCertificateExpiresSoon
        expr: oncegate_tls_certificate_expiry_timestamp_seconds - time() < 7 * 86400
        for: 1h
        labels:
          severity: ticket
        annotations:
          summary: "The {{ $labels.certificate }} certificate on {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          description: "Replace the certificate. A new server.tls file is loaded automatically, upstream.tls needs SIGHUP, and store.tls needs a restart."
          runbook: docs/troubleshooting.md#a-certificate-expires
