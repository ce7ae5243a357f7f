# Prometheus alert rules for SPARE. They need the job name and the label `cell` that prometheus.yml sets.
# To link to a copy of the runbook on the web, set the external label `spare_runbook` to its URL.
groups:
  - name: spare
    rules:
      # A member is in maintenance if most of the members that are up say so. One that lies cannot silence an alert.
      - record: spare:maintenance
        expr: |
          count by (cell, member) (group by (cell, member, instance) (spare_maintenance))
            > on (cell) group_left count by (cell) (up{job="spare"} == 1) / 2

      - alert: SpareCellNotServing
        expr: |
          count by (cell) (up{job="spare"})
            unless on (cell) spare_server_state{state=~"serving|degraded|standby"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: 'No server of cell {{ $labels.cell }} is known to answer clients.'
          runbook_url: '{{ or $externalLabels.spare_runbook "file:///usr/share/doc/spare-replication/operate/runbook.md" }}#below_threshold'

      # A server needs minutes to rejoin if its domains boot slowly.
      - alert: SpareServerNotServing
        expr: |
          sum without (state) (spare_server_state{state=~"serving|degraded|standby"}) == 0
            unless on (cell, instance) (spare_member_info and on (cell, member) spare:maintenance)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'Server {{ $labels.instance }} runs but answers no clients.'
          runbook_url: '{{ or $externalLabels.spare_runbook "file:///usr/share/doc/spare-replication/operate/runbook.md" }}#not_serving'

      - alert: SpareMemberDown
        expr: |
          up{job="spare"} == 0
            unless on (cell, instance) (last_over_time(spare_member_info[1d]) and on (cell, member) spare:maintenance)
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: 'Member {{ $labels.instance }} of cell {{ $labels.cell }} cannot be scraped.'
          runbook_url: '{{ or $externalLabels.spare_runbook "file:///usr/share/doc/spare-replication/operate/runbook.md" }}#degraded'

      # A process that is killed raises no alarm, and may be back before it counts as down.
      - alert: SpareServerKeepsRestarting
        expr: resets(spare_manager_cpu_seconds_total[15m]) >= 3 unless spare_planned_start == 1
        labels: {severity: warning}
        annotations:
          summary: 'Server {{ $labels.instance }} has restarted {{ $value }} times in 15 minutes.'
          runbook_url: '{{ or $externalLabels.spare_runbook "file:///usr/share/doc/spare-replication/operate/runbook.md" }}#member_keeps_ending'

      # Repairs normally end sooner. Maintenance counts as soon as something else is missing too.
      # One serving server is enough, so that another one cannot silence the alert. One that does not serve reports 0.
      - alert: SpareRedundancyReduced
        expr: |
          min by (cell) (
            spare_faults_tolerated_now < spare_faults_tolerated
              unless on (cell, instance) sum without (state) (spare_server_state{state=~"serving|degraded"}) == 0
          )
            unless on (cell) (spare:maintenance unless on (cell) spare_conditions{kind=~".*_missing"} > 0)
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: 'Cell {{ $labels.cell }} tolerates {{ $value }} further faults, fewer than configured.'
          runbook_url: '{{ or $externalLabels.spare_runbook "file:///usr/share/doc/spare-replication/operate/runbook.md" }}#degraded'

      - alert: SpareWitnessMissing
        expr: max by (cell) (spare_conditions{kind="witness_missing"}) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: 'A witness of cell {{ $labels.cell }} does not answer or cannot vote.'
          runbook_url: '{{ or $externalLabels.spare_runbook "file:///usr/share/doc/spare-replication/operate/runbook.md" }}#degraded'

      - alert: SpareLinkMissing
        expr: max by (cell) (spare_conditions{kind="link_missing"}) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: 'Two running members of cell {{ $labels.cell }} cannot reach each other.'
          runbook_url: '{{ or $externalLabels.spare_runbook "file:///usr/share/doc/spare-replication/operate/runbook.md" }}#degraded'

      # The counter spare_alarms_total misses an alarm that ends the process or comes before the server serves, and only
      # servers of mode spare have it. The age survives a restart, but needs a writable disk. Drills raise no alarms.
      - alert: SpareDomainConvicted
        expr: |
          count by (cell) (
            spare_last_alarm_age_seconds{alarm="domain_convicted"} < 3600
              or increase(spare_alarms_total{alarm="domain_convicted"}[1h]) > 0
          )
        labels: {severity: warning}
        annotations:
          summary: 'A domain of cell {{ $labels.cell }} was proven faulty.'
          runbook_url: '{{ or $externalLabels.spare_runbook "file:///usr/share/doc/spare-replication/operate/runbook.md" }}#domain_convicted'

      # The condition lasts until the data is safe. The alarm also comes from a server that cannot start.
      - alert: SpareUpdateNotApplied
        expr: |
          count by (cell) (
            spare_conditions{kind="update_not_applied"} > 0
              or spare_last_alarm_age_seconds{alarm="update_not_applied"} < 900
          )
        labels: {severity: critical}
        annotations:
          summary: 'A replica of cell {{ $labels.cell }} cannot apply an acknowledged update; dump the data.'
          runbook_url: '{{ or $externalLabels.spare_runbook "file:///usr/share/doc/spare-replication/operate/runbook.md" }}#update_not_applied'

      - alert: SpareCriticalAlarm
        expr: |
          count by (cell, alarm) (
            spare_last_alarm_age_seconds{
              alarm=~"vote_exceeded|state_vote_exceeded|images_differ|request_held|cell_reboots|fencing_failed|storage_failed|internal_error|effect_abandoned|replicas_split"
            } < 900 or increase(spare_alarms_total{
              alarm=~"vote_exceeded|state_vote_exceeded|images_differ|request_held|cell_reboots|fencing_failed|storage_failed|internal_error|effect_abandoned|replicas_split"
            }[15m]) > 0
          )
        labels: {severity: critical}
        annotations:
          summary: 'Cell {{ $labels.cell }} raised the alarm {{ $labels.alarm }}.'
          runbook_url: '{{ or $externalLabels.spare_runbook "file:///usr/share/doc/spare-replication/operate/runbook.md" }}#{{ $labels.alarm }}'

      # Every alarm that no other rule covers.
      - alert: SpareAlarm
        expr: |
          count by (cell, alarm) (
            spare_last_alarm_age_seconds{
              alarm!~"vote_exceeded|state_vote_exceeded|images_differ|request_held|cell_reboots|fencing_failed|storage_failed|internal_error",
              alarm!~"below_threshold|not_serving|degraded|server_left|certificate_expires|recovery_incomplete|domain_convicted",
              alarm!~"update_not_applied|effect_abandoned|replicas_split|standby_lags|follower_silent|standby_refused|host_recovery_overdue|rebuild_overdue"
            } < 900 or increase(spare_alarms_total{
              alarm!~"vote_exceeded|state_vote_exceeded|images_differ|request_held|cell_reboots|fencing_failed|storage_failed|internal_error",
              alarm!~"below_threshold|not_serving|degraded|server_left|certificate_expires|recovery_incomplete|domain_convicted",
              alarm!~"update_not_applied|effect_abandoned|replicas_split|standby_lags|follower_silent|standby_refused|host_recovery_overdue|rebuild_overdue"
            }[15m]) > 0
          )
        labels: {severity: warning}
        annotations:
          summary: 'Cell {{ $labels.cell }} raised the alarm {{ $labels.alarm }}.'
          runbook_url: '{{ or $externalLabels.spare_runbook "file:///usr/share/doc/spare-replication/operate/runbook.md" }}#{{ $labels.alarm }}'

      - alert: SpareGatewayMissing
        expr: max by (cell) (spare_conditions{kind="no_gateway"}) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: 'No gateway polls cell {{ $labels.cell }}, so mail, outside calls and jobs wait.'
          runbook_url: '{{ or $externalLabels.spare_runbook "file:///usr/share/doc/spare-replication/operate/runbook.md" }}#mail_waits'

      # Browsers do not notice the loss of one front host of two.
      - alert: SpareFrontDown
        expr: up{job="spare-front"} == 0 or spare_proxy_healthy{job="spare-front"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'The proxy on the front host {{ $labels.instance }} is down, or reaches no server.'
          runbook_url: '{{ or $externalLabels.spare_runbook "file:///usr/share/doc/spare-replication/operate/runbook.md" }}#front_down'

      # The servers do not notice the loss of one gateway of two.
      - alert: SpareGatewayDown
        expr: up{job="spare-gateway"} == 0 or spare_gateway_up == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'Gateway {{ $labels.instance }} is down, or cell {{ $labels.cell }} does not accept it.'
          runbook_url: '{{ or $externalLabels.spare_runbook "file:///usr/share/doc/spare-replication/operate/runbook.md" }}#mail_waits'

      - alert: SpareMailWaits
        expr: max by (cell, kind) (spare_conditions{kind=~"no_relay|mail_delayed"}) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'Mail or webhooks of cell {{ $labels.cell }} are not delivered: {{ $labels.kind }}.'
          runbook_url: '{{ or $externalLabels.spare_runbook "file:///usr/share/doc/spare-replication/operate/runbook.md" }}#mail_waits'

      # These two last until an operator has acted, unlike the alarms of the same names.
      - alert: SpareMailFailed
        expr: max by (cell) (spare_conditions{kind="mail_failed"}) > 0
        labels: {severity: warning}
        annotations:
          summary: 'The outbox of cell {{ $labels.cell }} has items that could not be delivered.'
          runbook_url: '{{ or $externalLabels.spare_runbook "file:///usr/share/doc/spare-replication/operate/runbook.md" }}#mail_failed'

      - alert: SpareOutboxFull
        expr: max by (cell) (spare_conditions{kind="outbox_full"}) > 0
        labels: {severity: warning}
        annotations:
          summary: 'The outbox of cell {{ $labels.cell }} is full or nearly full.'
          runbook_url: '{{ or $externalLabels.spare_runbook "file:///usr/share/doc/spare-replication/operate/runbook.md" }}#outbox_full'

      - alert: SpareStoreFilling
        expr: max by (cell) (spare_conditions{kind="store_filling"}) > 0
        labels: {severity: warning}
        annotations:
          summary: 'The store of cell {{ $labels.cell }} has used most of its quota.'
          runbook_url: '{{ or $externalLabels.spare_runbook "file:///usr/share/doc/spare-replication/operate/runbook.md" }}#store_filling'

      - alert: SpareStoreFull
        expr: max by (cell) (spare_conditions{kind="store_full"}) > 0
        labels: {severity: critical}
        annotations:
          summary: 'The store of cell {{ $labels.cell }} has reached its quota, and refuses writes.'
          runbook_url: '{{ or $externalLabels.spare_runbook "file:///usr/share/doc/spare-replication/operate/runbook.md" }}#store_full'

      - alert: SpareWritesLost
        expr: max by (cell, kind) (spare_conditions{kind=~"writes_lost|writes_refused"}) > 0
        labels: {severity: critical}
        annotations:
          summary: 'The service of cell {{ $labels.cell }} may have lost acknowledged writes: {{ $labels.kind }}.'
          runbook_url: '{{ or $externalLabels.spare_runbook "file:///usr/share/doc/spare-replication/operate/runbook.md" }}#stray_change'

      - alert: SpareDaemonFailing
        expr: max by (cell) (spare_conditions{kind="daemon_failing"}) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'A background process of the service of cell {{ $labels.cell }} keeps failing or differing.'
          runbook_url: '{{ or $externalLabels.spare_runbook "file:///usr/share/doc/spare-replication/operate/runbook.md" }}#daemon_failing'

      # Only servers of mode spare count requests and stalls.
      - alert: SpareRequestsRejected
        expr: |
          sum by (cell) (rate(spare_client_requests_total{outcome!="answered"}[5m]))
            > 0.05 * sum by (cell) (rate(spare_client_requests_total[5m]))
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'Cell {{ $labels.cell }} refuses or fails more than 5% of its requests.'
          runbook_url: '{{ or $externalLabels.spare_runbook "file:///usr/share/doc/spare-replication/operate/runbook.md" }}#not_serving'

      - alert: SpareFrequentStalls
        expr: max by (cell) (increase(spare_stalls_total[15m])) > 20
        labels: {severity: warning}
        annotations:
          summary: 'Requests in cell {{ $labels.cell }} keep waiting for votes.'
          runbook_url: '{{ or $externalLabels.spare_runbook "file:///usr/share/doc/spare-replication/operate/runbook.md" }}#slow_requests'

      - alert: SpareSlowLogWrites
        expr: histogram_quantile(0.99, rate(spare_log_write_duration_seconds_bucket[5m])) > 0.25
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'More than 1% of the log writes on {{ $labels.instance }} take over 250 ms.'
          runbook_url: '{{ or $externalLabels.spare_runbook "file:///usr/share/doc/spare-replication/operate/runbook.md" }}#slow_requests'

      - alert: SpareRecoveriesFailing
        expr: max by (cell) (spare_recoveries_incomplete_in_a_row) >= 3
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'The last {{ $value }} recoveries of cell {{ $labels.cell }} were incomplete.'
          runbook_url: '{{ or $externalLabels.spare_runbook "file:///usr/share/doc/spare-replication/operate/runbook.md" }}#recovery_incomplete'

      # Certificates are renewed 30 days ahead.
      - alert: SpareCertificateExpires
        expr: |
          (spare_certificate_expiry_timestamp_seconds or spare_proxy_link_certificate_expiry_timestamp_seconds)
            - time() < 21 * 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: 'A certificate of {{ $labels.instance }} expires within three weeks.'
          runbook_url: '{{ or $externalLabels.spare_runbook "file:///usr/share/doc/spare-replication/operate/runbook.md" }}#certificate_expires'

      # With ACME, a certificate is renewed when a third of its lifetime is left.
      - alert: SpareSiteCertificateExpires
        expr: |
          spare_site_certificate_expiry_timestamp_seconds - time() < clamp_max(
            (spare_site_certificate_expiry_timestamp_seconds - spare_site_certificate_start_timestamp_seconds) / 4,
            21 * 86400
          )
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: 'The HTTPS certificate of {{ $labels.instance }} has {{ $value | humanizeDuration }} left.'
          runbook_url: '{{ or $externalLabels.spare_runbook "file:///usr/share/doc/spare-replication/operate/runbook.md" }}#site_certificate'

      # With two front hosts, a failed order has been repeated once by then.
      - alert: SpareSiteCertificateFailing
        expr: spare_site_certificate_failing == 1
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.instance }} cannot get or use a new HTTPS certificate.'
          runbook_url: '{{ or $externalLabels.spare_runbook "file:///usr/share/doc/spare-replication/operate/runbook.md" }}#site_certificate'

      - alert: SpareClockWrong
        expr: max by (cell, kind) (spare_conditions{kind=~"clock_skew|clock_jumped|service_time_ahead"}) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: 'A clock of cell {{ $labels.cell }} is or was wrong: {{ $labels.kind }}.'
          runbook_url: '{{ or $externalLabels.spare_runbook "file:///usr/share/doc/spare-replication/operate/runbook.md" }}#clock_wrong'

      # Hosts that have all booted with the same wrong time cannot find that out by themselves.
      - alert: SpareClockDiffersFromPrometheus
        expr: abs(spare_clock_timestamp_seconds - timestamp(spare_clock_timestamp_seconds)) > 60
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'The clocks of {{ $labels.instance }} and Prometheus differ by {{ $value | humanizeDuration }}.'
          runbook_url: '{{ or $externalLabels.spare_runbook "file:///usr/share/doc/spare-replication/operate/runbook.md" }}#clock_wrong'

      - alert: SpareDiskLow
        expr: spare_disk_free_bytes < 0.1 * spare_disk_size_bytes
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'Less than 10% is free for {{ $labels.use }} on {{ $labels.instance }}.'
          runbook_url: '{{ or $externalLabels.spare_runbook "file:///usr/share/doc/spare-replication/operate/runbook.md" }}#disk_low'

      # Also fires if there has never been a backup. The timer checks once an hour. A date in the future is
      # from a wrong clock, and does not count.
      - alert: SpareBackupOverdue
        expr: |
          max by (cell) (spare_backup_interval_seconds) > 0
            unless time() - max by (cell) (spare_last_backup_timestamp_seconds < time() + 300)
              < max by (cell) (spare_backup_interval_seconds)
            unless min by (cell) (spare_is_standby) == 1
        for: 3h
        labels: {severity: warning}
        annotations:
          summary: 'Cell {{ $labels.cell }} has no backup within its interval.'
          runbook_url: '{{ or $externalLabels.spare_runbook "file:///usr/share/doc/spare-replication/operate/runbook.md" }}#backup_overdue'

      # An interval counts from the end of the last run, which can take hours. These also fire if there was none.
      - alert: SpareScrubOverdue
        expr: |
          time() - (spare_last_scrub_timestamp_seconds or spare_schedule_start_timestamp_seconds)
            > 2 * (spare_scrub_interval_seconds > 0) + 3600
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.instance }} of cell {{ $labels.cell }} has completed no scrub for two intervals.'
          runbook_url: '{{ or $externalLabels.spare_runbook "file:///usr/share/doc/spare-replication/operate/runbook.md" }}#scrub_overdue'

      - alert: SpareRecoveryOverdue
        expr: |
          time() - (spare_last_recovery_timestamp_seconds or spare_schedule_start_timestamp_seconds)
            > 2 * (spare_recovery_interval_seconds > 0) + 3600
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.instance }} of cell {{ $labels.cell }} has completed no recovery for two intervals.'
          runbook_url: '{{ or $externalLabels.spare_runbook "file:///usr/share/doc/spare-replication/operate/runbook.md" }}#recovery_overdue'

      # The alarm is raised only once for each disk, so the alert follows the gauge too.
      - alert: SpareRebuildOverdue
        expr: count by (cell, instance) (spare_clean_disk_overdue == 1 or spare_last_alarm_age_seconds{alarm="rebuild_overdue"} < 120)
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.instance }} of cell {{ $labels.cell }} has a clean disk of twice the age at which its rebuild was due.'
          runbook_url: '{{ or $externalLabels.spare_runbook "file:///usr/share/doc/spare-replication/operate/runbook.md" }}#rebuild_overdue'

      # The alarm repeats only once in each interval. One server is enough, so that a liar cannot silence the alert.
      - alert: SpareHostRecoveryOverdue
        expr: count by (cell) (spare_host_recovery_overdue == 1 or spare_last_alarm_age_seconds{alarm="host_recovery_overdue"} < 120)
        labels: {severity: warning}
        annotations:
          summary: 'A host of cell {{ $labels.cell }} has not been reinstalled for two intervals.'
          runbook_url: '{{ or $externalLabels.spare_runbook "file:///usr/share/doc/spare-replication/operate/runbook.md" }}#host_recovery_overdue'

      - alert: SpareArchiveOverdue
        expr: |
          max by (cell) (spare_archive_interval_seconds) > 0
            unless time() - max by (cell) (spare_archive_pushed_timestamp_seconds < time() + 300)
              < max by (cell) (spare_archive_interval_seconds) + 120
            unless min by (cell) (spare_is_standby) == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'The newest writes of cell {{ $labels.cell }} do not reach its repository.'
          runbook_url: '{{ or $externalLabels.spare_runbook "file:///usr/share/doc/spare-replication/operate/runbook.md" }}#archive_overdue'

      - alert: SpareArchiveGap
        expr: time() - max by (cell) (spare_archive_gap_timestamp_seconds < time() + 300) < 3600
        labels: {severity: warning}
        annotations:
          summary: 'The archive of cell {{ $labels.cell }} lacks some updates.'
          runbook_url: '{{ or $externalLabels.spare_runbook "file:///usr/share/doc/spare-replication/operate/runbook.md" }}#archive_gap'

      # The primary's servers judge the standby by `lag_alarm_s`. One is enough, so that a liar cannot silence an alert.
      - alert: SpareStandbyLags
        expr: count by (cell) (spare_standby_state{state="lagging"} == 1 or spare_last_alarm_age_seconds{alarm="standby_lags"} < 120)
        labels: {severity: warning}
        annotations:
          summary: 'The standby of cell {{ $labels.cell }} does not keep up.'
          runbook_url: '{{ or $externalLabels.spare_runbook "file:///usr/share/doc/spare-replication/operate/runbook.md" }}#standby_lags'

      - alert: SpareFollowerSilent
        expr: count by (cell) (spare_standby_state{state="silent"} == 1 or spare_last_alarm_age_seconds{alarm="follower_silent"} < 120)
        labels: {severity: warning}
        annotations:
          summary: 'No follower copies the updates of cell {{ $labels.cell }} to its standby.'
          runbook_url: '{{ or $externalLabels.spare_runbook "file:///usr/share/doc/spare-replication/operate/runbook.md" }}#follower_silent'

      - alert: SpareStandbyRefused
        expr: count by (cell) (spare_standby_state{state="refused"} == 1 or spare_last_alarm_age_seconds{alarm="standby_refused"} < 120)
        labels: {severity: critical}
        annotations:
          summary: 'The standby of cell {{ $labels.cell }} can no longer follow it.'
          runbook_url: '{{ or $externalLabels.spare_runbook "file:///usr/share/doc/spare-replication/operate/runbook.md" }}#standby_refused'

      - alert: SpareRepliesWait
        expr: count by (cell) (spare_standby_lag_seconds > 10 and spare_standby_awaited == 1)
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: 'The clients of cell {{ $labels.cell }} get no replies, because these wait for its standby.'
          runbook_url: '{{ or $externalLabels.spare_runbook "file:///usr/share/doc/spare-replication/operate/runbook.md" }}#standby_lags'
