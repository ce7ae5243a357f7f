# Run with `promtool test rules rules_test.yml`. Each case lists all alerts that fire, so that any other one fails it.
rule_files: [rules.yml]
evaluation_interval: 1m
tests:
  - name: a restart of one server, a drill and a punctual backup fire nothing
    interval: 1m
    input_series:
      - {series: 'up{cell="shop", instance="a", job="spare"}', values: '1x240'}
      - {series: 'up{cell="shop", instance="b", job="spare"}', values: '1x9 0 1x229'}
      - {series: 'spare_server_state{cell="shop", instance="a", state="serving"}', values: '1x9 0x3 1x226'}
      - {series: 'spare_server_state{cell="shop", instance="a", state="degraded"}', values: '0x9 1x3 0x226'}
      - {series: 'spare_server_state{cell="shop", instance="b", state="serving"}', values: '1x9 stale 0x2 1x226'}
      - {series: 'spare_faults_tolerated{cell="shop", instance="a"}', values: '1x240'}
      - {series: 'spare_faults_tolerated_now{cell="shop", instance="a"}', values: '1x9 0x3 1x226'}
      - {series: 'spare_alarms_total{cell="shop", instance="a", alarm="server_left"}', values: '0x9 1x230'}
      - {series: 'spare_alarms_total{cell="shop", instance="a", alarm="degraded"}', values: '0x9 1x230'}
      - {series: 'spare_convictions_total{cell="shop", instance="a"}', values: '0x59 1x180'}
      - {series: 'spare_stalls_total{cell="shop", instance="a"}', values: '0x59 1x180'}
      - {series: 'spare_backup_interval_seconds{cell="shop", instance="a"}', values: '3600x240'}
      - {series: 'spare_last_backup_timestamp_seconds{cell="shop", instance="a"}', values: '0x119 7200x120'}
    promql_expr_test:
      - {expr: 'count_over_time(ALERTS{alertstate="firing"}[4h])', eval_time: 4h}
      - {expr: &firing 'count by (alertname) (ALERTS{alertstate="firing"})', eval_time: 4h}

  - name: maintenance fires nothing while it lasts, and the ordinary alerts afterwards
    interval: 1m
    input_series:
      - {series: 'up{cell="shop", instance="a", job="spare"}', values: '1x30'}
      - {series: 'up{cell="shop", instance="b", job="spare"}', values: '1 0x29'}
      - {series: 'spare_member_info{cell="shop", instance="b", member="s1"}', values: '1 stale'}
      - {series: 'spare_maintenance{cell="shop", instance="a", member="s1"}', values: '_ 1x9 stale'}
      - {series: 'spare_server_state{cell="shop", instance="a", state="degraded"}', values: '1x30'}
      - {series: 'spare_faults_tolerated{cell="shop", instance="a"}', values: '1x30'}
      - {series: 'spare_faults_tolerated_now{cell="shop", instance="a"}', values: '1 0x29'}
    promql_expr_test:
      - {expr: 'count_over_time(ALERTS{alertstate="firing"}[10m])', eval_time: 10m}
      - expr: *firing
        eval_time: 17m
        exp_samples:
          - {labels: '{alertname="SpareMemberDown"}', value: 1}
          - {labels: '{alertname="SpareRedundancyReduced"}', value: 1}

  - name: one server of three claims that the fourth is in maintenance
    interval: 1m
    input_series:
      - {series: 'up{cell="shop", instance="a", job="spare"}', values: '1x9'}
      - {series: 'up{cell="shop", instance="b", job="spare"}', values: '1x9'}
      - {series: 'up{cell="shop", instance="c", job="spare"}', values: '1x9'}
      - {series: 'up{cell="shop", instance="d", job="spare"}', values: '1 0x8'}
      - {series: 'spare_member_info{cell="shop", instance="d", member="s3"}', values: '1 stale'}
      - {series: 'spare_maintenance{cell="shop", instance="a", member="s3"}', values: '1x9'}
      - {series: 'spare_maintenance{cell="shop", instance="a", member="s3", again="1"}', values: '1x9'}
      - {series: 'spare_server_state{cell="shop", instance="a", state="degraded"}', values: '1x9'}
    promql_expr_test:
      - expr: *firing
        eval_time: 4m
        exp_samples:
          - {labels: '{alertname="SpareMemberDown"}', value: 1}

  - name: a second member is missing during maintenance
    interval: 1m
    input_series:
      - {series: 'up{cell="shop", instance="a", job="spare"}', values: '1x9'}
      - {series: 'spare_maintenance{cell="shop", instance="a", member="s1"}', values: '1x9'}
      - {series: 'spare_conditions{cell="shop", instance="a", kind="server_missing"}', values: '1x9'}
      - {series: 'spare_server_state{cell="shop", instance="a", state="degraded"}', values: '1x9'}
      - {series: 'spare_faults_tolerated{cell="shop", instance="a"}', values: '2x9'}
      - {series: 'spare_faults_tolerated_now{cell="shop", instance="a"}', values: '0x9'}
    promql_expr_test:
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="SpareRedundancyReduced"}', value: 1}

  - name: one server claims that nothing is missing
    interval: 1m
    input_series:
      - {series: 'spare_server_state{cell="shop", instance="a", state="degraded"}', values: '1x9'}
      - {series: 'spare_faults_tolerated{cell="shop", instance="a"}', values: '1x9'}
      - {series: 'spare_faults_tolerated_now{cell="shop", instance="a"}', values: '0x9'}
      - {series: 'spare_server_state{cell="shop", instance="b", state="serving"}', values: '1x9'}
      - {series: 'spare_faults_tolerated{cell="shop", instance="b"}', values: '1x9'}
      - {series: 'spare_faults_tolerated_now{cell="shop", instance="b"}', values: '1x9'}
    promql_expr_test:
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="SpareRedundancyReduced"}', value: 1}

  - name: the figure of a server that does not serve is ignored
    interval: 1m
    input_series:
      - {series: 'spare_server_state{cell="shop", instance="a", state="serving"}', values: '0x9'}
      - {series: 'spare_faults_tolerated{cell="shop", instance="a"}', values: '1x9'}
      - {series: 'spare_faults_tolerated_now{cell="shop", instance="a"}', values: '0x9'}
      - {series: 'spare_server_state{cell="shop", instance="b", state="serving"}', values: '1x9'}
      - {series: 'spare_faults_tolerated{cell="shop", instance="b"}', values: '1x9'}
      - {series: 'spare_faults_tolerated_now{cell="shop", instance="b"}', values: '1x9'}
    promql_expr_test:
      - expr: *firing
        eval_time: 6m

  - name: three planned restarts fire nothing
    interval: 1m
    input_series:
      - {series: 'spare_manager_cpu_seconds_total{cell="shop", instance="a"}', values: '9 1 9 1 9 1 9'}
      - {series: 'spare_planned_start{cell="shop", instance="a"}', values: '0 1x5'}
    promql_expr_test:
      - {expr: *firing, eval_time: 6m}

  - name: no server serves
    interval: 1m
    input_series:
      - {series: 'up{cell="shop", instance="a", job="spare"}', values: '1x9'}
      - {series: 'spare_server_state{cell="shop", instance="a", state="serving"}', values: '1x4 0x4'}
    promql_expr_test:
      - {expr: *firing, eval_time: 5m}
      - expr: *firing
        eval_time: 7m
        exp_samples:
          - {labels: '{alertname="SpareCellNotServing"}', value: 1}

  - name: no member can be scraped
    interval: 1m
    input_series:
      - {series: 'up{cell="shop", instance="a", job="spare"}', values: '0x9'}
    promql_expr_test:
      - expr: *firing
        eval_time: 3m
        exp_samples:
          - {labels: '{alertname="SpareCellNotServing"}', value: 1}
          - {labels: '{alertname="SpareMemberDown"}', value: 1}

  - name: one of two servers is dead
    interval: 1m
    input_series:
      - {series: 'up{cell="shop", instance="a", job="spare"}', values: '1x9'}
      - {series: 'up{cell="shop", instance="b", job="spare"}', values: '0x9'}
      - {series: 'spare_server_state{cell="shop", instance="a", state="degraded"}', values: '1x9'}
    promql_expr_test:
      - {expr: *firing, eval_time: 1m}
      - expr: *firing
        eval_time: 3m
        exp_samples:
          - {labels: '{alertname="SpareMemberDown"}', value: 1}

  - name: a server does not finish joining
    interval: 1m
    input_series:
      - {series: 'spare_server_state{cell="shop", instance="a", state="serving"}', values: '0x15'}
      - {series: 'spare_server_state{cell="shop", instance="a", state="learning"}', values: '1x15'}
    promql_expr_test:
      - {expr: *firing, eval_time: 9m}
      - expr: *firing
        eval_time: 11m
        exp_samples:
          - {labels: '{alertname="SpareServerNotServing"}', value: 1}

  - name: a repair does not finish
    interval: 1m
    input_series:
      - {series: 'spare_faults_tolerated{cell="shop", instance="a"}', values: '1x9'}
      - {series: 'spare_faults_tolerated_now{cell="shop", instance="a"}', values: '0x9'}
    promql_expr_test:
      - {expr: *firing, eval_time: 4m}
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="SpareRedundancyReduced"}', value: 1}

  - name: a witness is missing
    interval: 1m
    input_series:
      - {series: 'spare_conditions{cell="shop", instance="a", kind="witness_missing"}', values: '1x5'}
    promql_expr_test:
      - {expr: *firing, eval_time: 1m}
      - expr: *firing
        eval_time: 3m
        exp_samples:
          - {labels: '{alertname="SpareWitnessMissing"}', value: 1}

  - name: a link is missing
    interval: 1m
    input_series:
      - {series: 'spare_conditions{cell="shop", instance="a", kind="link_missing"}', values: '1x5'}
    promql_expr_test:
      - {expr: *firing, eval_time: 1m}
      - expr: *firing
        eval_time: 3m
        exp_samples:
          - {labels: '{alertname="SpareLinkMissing"}', value: 1}

  - name: a domain is convicted
    interval: 1m
    input_series:
      - {series: 'spare_alarms_total{cell="shop", instance="a", alarm="domain_convicted"}', values: '0x4 1x30'}
    promql_expr_test:
      - {expr: *firing, eval_time: 4m}
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="SpareDomainConvicted"}', value: 1}

  - name: too many votes differ
    interval: 1m
    input_series:
      - {series: 'spare_alarms_total{cell="shop", instance="a", alarm="vote_exceeded"}', values: '0x4 1x30'}
    promql_expr_test:
      - {expr: *firing, eval_time: 25m}
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="SpareCriticalAlarm"}', value: 1}

  - name: a server exits on a failed disk write, and its counter starts at 0 again
    interval: 1m
    input_series:
      - {series: 'spare_alarms_total{cell="shop", instance="a", alarm="storage_failed"}', values: '0x4 stale 0x30'}
      - {series: 'spare_last_alarm_age_seconds{cell="shop", instance="a", alarm="storage_failed"}', values: '_x6 70+60x30'}
    promql_expr_test:
      - {expr: *firing, eval_time: 5m}
      - {expr: *firing, eval_time: 21m}
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="SpareCriticalAlarm"}', value: 1}

  - name: an update cannot be applied, and nobody acts for half an hour
    interval: 1m
    input_series:
      - {series: 'spare_conditions{cell="shop", instance="a", kind="update_not_applied"}', values: '0x4 1x30 0x10'}
      - {series: 'spare_alarms_total{cell="shop", instance="a", alarm="update_not_applied"}', values: '0x4 1x40'}
      - {series: 'spare_last_alarm_age_seconds{cell="shop", instance="a", alarm="update_not_applied"}', values: '_x5 9+60x40'}
    promql_expr_test:
      - {expr: *firing, eval_time: 4m}
      - {expr: *firing, eval_time: 40m}
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="SpareUpdateNotApplied"}', value: 1}
      - expr: *firing
        eval_time: 35m
        exp_samples:
          - {labels: '{alertname="SpareUpdateNotApplied"}', value: 1}

  - name: a server is killed every four minutes
    interval: 1m
    input_series:
      - {series: 'spare_manager_cpu_seconds_total{cell="shop", instance="a"}', values: '1+1x3 1+1x3 1+1x3 1+1x20'}
    promql_expr_test:
      - {expr: *firing, eval_time: 11m}
      - {expr: *firing, eval_time: 25m}
      - expr: *firing
        eval_time: 12m
        exp_samples:
          - {labels: '{alertname="SpareServerKeepsRestarting"}', value: 1}

  - name: a roll-out halts
    interval: 1m
    input_series:
      - {series: 'spare_alarms_total{cell="shop", instance="a", alarm="roll_out_halted"}', values: '0x4 1x30'}
    promql_expr_test:
      - {expr: *firing, eval_time: 25m}
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="SpareAlarm"}', value: 1}

  - name: a tenth of the requests is refused
    interval: 1m
    input_series:
      - {series: 'spare_client_requests_total{cell="shop", instance="a", outcome="answered"}', values: '0+900x15'}
      - {series: 'spare_client_requests_total{cell="shop", instance="a", outcome="refused"}', values: '0+100x15'}
    promql_expr_test:
      - {expr: *firing, eval_time: 9m}
      - expr: *firing
        eval_time: 12m
        exp_samples:
          - {labels: '{alertname="SpareRequestsRejected"}', value: 1}

  - name: requests keep stalling
    interval: 1m
    input_series:
      - {series: 'spare_stalls_total{cell="shop", instance="a"}', values: '0+2x15'}
    promql_expr_test:
      - {expr: *firing, eval_time: 5m}
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="SpareFrequentStalls"}', value: 1}

  - name: a twentieth of the log writes is slow
    interval: 1m
    input_series:
      - {series: 'spare_log_write_duration_seconds_bucket{cell="shop", instance="a", le="0.256"}', values: '0+95x15'}
      - {series: 'spare_log_write_duration_seconds_bucket{cell="shop", instance="a", le="0.512"}', values: '0+100x15'}
      - {series: 'spare_log_write_duration_seconds_bucket{cell="shop", instance="a", le="+Inf"}', values: '0+100x15'}
    promql_expr_test:
      - {expr: *firing, eval_time: 9m}
      - expr: *firing
        eval_time: 12m
        exp_samples:
          - {labels: '{alertname="SpareSlowLogWrites"}', value: 1}

  - name: recoveries keep failing
    interval: 1m
    input_series:
      - {series: 'spare_recoveries_incomplete_in_a_row{cell="shop", instance="a"}', values: '2x9 3x9'}
    promql_expr_test:
      - {expr: *firing, eval_time: 9m}
      - expr: *firing
        eval_time: 16m
        exp_samples:
          - {labels: '{alertname="SpareRecoveriesFailing"}', value: 1}

  - name: a certificate has 20 days left
    interval: 1m
    input_series:
      - {series: 'spare_certificate_expiry_timestamp_seconds{cell="shop", instance="a"}', values: '1728000x70'}
    promql_expr_test:
      - {expr: *firing, eval_time: 59m}
      - expr: *firing
        eval_time: 61m
        exp_samples:
          - {labels: '{alertname="SpareCertificateExpires"}', value: 1}

  - name: a site's certificate of 90 days has 20 left
    interval: 1m
    input_series:
      - {series: 'spare_site_certificate_start_timestamp_seconds{cell="shop", instance="a"}', values: '-6048000x70'}
      - {series: 'spare_site_certificate_expiry_timestamp_seconds{cell="shop", instance="a"}', values: '1728000x70'}
      - {series: 'spare_site_certificate_failing{cell="shop", instance="a"}', values: '0x70'}
    promql_expr_test:
      - {expr: *firing, eval_time: 14m}
      - expr: *firing
        eval_time: 16m
        exp_samples:
          - {labels: '{alertname="SpareSiteCertificateExpires"}', value: 1}

  - name: a site's certificate of one day has eight hours left, and is about to be renewed
    interval: 1m
    input_series:
      - {series: 'spare_site_certificate_start_timestamp_seconds{cell="shop", instance="a"}', values: '-57600x70'}
      - {series: 'spare_site_certificate_expiry_timestamp_seconds{cell="shop", instance="a"}', values: '28800x70'}
      - {series: 'spare_site_certificate_failing{cell="shop", instance="a"}', values: '0x70'}
    promql_expr_test:
      - {expr: *firing, eval_time: 70m}

  - name: the renewal of a site's certificate fails
    interval: 1m
    input_series:
      - {series: 'spare_site_certificate_start_timestamp_seconds{cell="shop", instance="a"}', values: '-5184000x70'}
      - {series: 'spare_site_certificate_expiry_timestamp_seconds{cell="shop", instance="a"}', values: '2592000x70'}
      - {series: 'spare_site_certificate_failing{cell="shop", instance="a"}', values: '1x70'}
    promql_expr_test:
      - {expr: *firing, eval_time: 59m}
      - expr: *firing
        eval_time: 61m
        exp_samples:
          - {labels: '{alertname="SpareSiteCertificateFailing"}', value: 1}

  - name: the certificate of a proxy's link has 20 days left
    interval: 1m
    input_series:
      - series: 'spare_proxy_link_certificate_expiry_timestamp_seconds{cell="shop", instance="p"}'
        values: '1728000x70'
    promql_expr_test:
      - expr: *firing
        eval_time: 61m
        exp_samples:
          - {labels: '{alertname="SpareCertificateExpires"}', value: 1}

  - name: a disk fills
    interval: 1m
    input_series:
      - {series: 'spare_disk_free_bytes{cell="shop", instance="a", use="state_dir"}', values: '11x14 9x14'}
      - {series: 'spare_disk_size_bytes{cell="shop", instance="a", use="state_dir"}', values: '100x29'}
    promql_expr_test:
      - {expr: *firing, eval_time: 14m}
      - expr: *firing
        eval_time: 26m
        exp_samples:
          - {labels: '{alertname="SpareDiskLow"}', value: 1}

  - name: scrubs have stopped, no recovery was ever completed, and another server schedules neither
    interval: 1m
    input_series:
      - {series: 'spare_schedule_start_timestamp_seconds{cell="shop", instance="a"}', values: '0x310'}
      - {series: 'spare_scrub_interval_seconds{cell="shop", instance="a"}', values: '3600x310'}
      - {series: 'spare_last_scrub_timestamp_seconds{cell="shop", instance="a"}', values: '_x60 3600x250'}
      - {series: 'spare_recovery_interval_seconds{cell="shop", instance="a"}', values: '3600x310'}
      - {series: 'spare_schedule_start_timestamp_seconds{cell="shop", instance="b"}', values: '0x310'}
      - {series: 'spare_scrub_interval_seconds{cell="shop", instance="b"}', values: '0x310'}
      - {series: 'spare_recovery_interval_seconds{cell="shop", instance="b"}', values: '0x310'}
    promql_expr_test:
      - {expr: *firing, eval_time: 235m}
      - expr: *firing
        eval_time: 245m
        exp_samples:
          - {labels: '{alertname="SpareRecoveryOverdue"}', value: 1}
      - expr: *firing
        eval_time: 305m
        exp_samples:
          - {labels: '{alertname="SpareRecoveryOverdue"}', value: 1}
          - {labels: '{alertname="SpareScrubOverdue"}', value: 1}

  - name: a clean disk stays overdue long after its alarm, until it is rebuilt
    interval: 1m
    input_series:
      - {series: 'spare_clean_disk_overdue{cell="shop", instance="a", directory="0"}', values: '0x4 1x55 0x10'}
      - {series: 'spare_clean_disk_overdue{cell="shop", instance="a", directory="1"}', values: '0x71'}
      - {series: 'spare_last_alarm_age_seconds{cell="shop", instance="a", alarm="rebuild_overdue"}', values: '_x5 0+60x66'}
    promql_expr_test:
      - {expr: *firing, eval_time: 3m}
      - {expr: *firing, eval_time: 10m, exp_samples: [{labels: '{alertname="SpareRebuildOverdue"}', value: 1}]}
      - {expr: *firing, eval_time: 55m, exp_samples: [{labels: '{alertname="SpareRebuildOverdue"}', value: 1}]}
      - {expr: *firing, eval_time: 65m}

  - name: host recovery stays overdue long after its alarm, although one server denies it
    interval: 1m
    input_series:
      - {series: 'spare_host_recovery_overdue{cell="shop", instance="a"}', values: '0x4 1x55 0x10'}
      - {series: 'spare_host_recovery_overdue{cell="shop", instance="b"}', values: '0x71'}
      - {series: 'spare_last_alarm_age_seconds{cell="shop", instance="a", alarm="host_recovery_overdue"}', values: '_x5 0+60x66'}
    promql_expr_test:
      - {expr: *firing, eval_time: 3m}
      - {expr: *firing, eval_time: 10m, exp_samples: [{labels: '{alertname="SpareHostRecoveryOverdue"}', value: 1}]}
      - {expr: *firing, eval_time: 55m, exp_samples: [{labels: '{alertname="SpareHostRecoveryOverdue"}', value: 1}]}
      - {expr: *firing, eval_time: 65m}

  - name: backups have stopped
    interval: 1m
    input_series:
      - {series: 'spare_backup_interval_seconds{cell="shop", instance="a"}', values: '3600x300'}
      - {series: 'spare_last_backup_timestamp_seconds{cell="shop", instance="a"}', values: '0x300'}
    promql_expr_test:
      - {expr: *firing, eval_time: 235m}
      - expr: *firing
        eval_time: 245m
        exp_samples:
          - {labels: '{alertname="SpareBackupOverdue"}', value: 1}

  - name: the archive stops after half an hour, and later continues with a gap
    interval: 1m
    input_series:
      - {series: 'spare_archive_interval_seconds{cell="shop", instance="a"}', values: '60x130'}
      - {series: 'spare_archive_pushed_timestamp_seconds{cell="shop", instance="a"}', values: '0+60x30 1800x28 3600+60x70'}
      - {series: 'spare_archive_gap_timestamp_seconds{cell="shop", instance="a"}', values: '_x60 3600x70'}
    promql_expr_test:
      - {expr: *firing, eval_time: 40m}
      - expr: *firing
        eval_time: 45m
        exp_samples:
          - {labels: '{alertname="SpareArchiveOverdue"}', value: 1}
      - expr: *firing
        eval_time: 65m
        exp_samples:
          - {labels: '{alertname="SpareArchiveGap"}', value: 1}
      - {expr: *firing, eval_time: 125m}

  - name: a standby lags, its follower dies while replies wait, and it is refused and detached
    interval: 1m
    input_series:
      - {series: 'spare_standby_state{cell="shop", instance="a", state="lagging"}', values: '0x4 1x4 0x14'}
      - {series: 'spare_standby_state{cell="shop", instance="a", state="silent"}', values: '0x9 1x4 0x9'}
      - {series: 'spare_standby_state{cell="shop", instance="a", state="refused"}', values: '0x14 1x4 0x4'}
      - {series: 'spare_standby_lag_seconds{cell="shop", instance="a"}', values: '0x4 60+60x14 stale'}
      - {series: 'spare_standby_awaited{cell="shop", instance="a"}', values: '1x4 0x4 1x4 0x9'}
    promql_expr_test:
      - {expr: *firing, eval_time: 4m}
      - expr: *firing
        eval_time: 8m
        exp_samples:
          - {labels: '{alertname="SpareStandbyLags"}', value: 1}
      - expr: *firing
        eval_time: 13m
        exp_samples:
          - {labels: '{alertname="SpareFollowerSilent"}', value: 1}
          - {labels: '{alertname="SpareRepliesWait"}', value: 1}
      - expr: *firing
        eval_time: 18m
        exp_samples:
          - {labels: '{alertname="SpareStandbyRefused"}', value: 1}
      - {expr: *firing, eval_time: 23m}

  - name: a standby neither serves nor writes backups
    interval: 1m
    input_series:
      - {series: 'up{cell="shop", instance="a", job="spare"}', values: '1x200'}
      - {series: 'spare_server_state{cell="shop", instance="a", state="standby"}', values: '1x200'}
      - {series: 'spare_server_state{cell="shop", instance="a", state="serving"}', values: '0x200'}
      - {series: 'spare_is_standby{cell="shop", instance="a"}', values: '1x200'}
      - {series: 'spare_backup_interval_seconds{cell="shop", instance="a"}', values: '3600x200'}
      - {series: 'spare_archive_interval_seconds{cell="shop", instance="a"}', values: '60x200'}
    promql_expr_test:
      - {expr: *firing, eval_time: 190m}

  - name: the last backup is dated in the future
    interval: 1m
    input_series:
      - {series: 'spare_backup_interval_seconds{cell="shop", instance="a"}', values: '3600x300'}
      - {series: 'spare_last_backup_timestamp_seconds{cell="shop", instance="a"}', values: '31536000x300'}
    promql_expr_test:
      - expr: *firing
        eval_time: 185m
        exp_samples:
          - {labels: '{alertname="SpareBackupOverdue"}', value: 1}

  - name: the service's time stands still, and later all clocks are a day ahead
    interval: 1m
    input_series:
      - {series: 'spare_conditions{cell="shop", instance="a", kind="service_time_ahead"}', values: '0x4 1x4 0x20'}
      - {series: 'spare_clock_timestamp_seconds{cell="shop", instance="a"}', values: '0+60x9 87000+60x19'}
    promql_expr_test:
      - {expr: *firing, eval_time: 4m}
      - expr: *firing
        eval_time: 8m
        exp_samples:
          - {labels: '{alertname="SpareClockWrong"}', value: 1}
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="SpareClockDiffersFromPrometheus"}', value: 1}

  - name: there has never been a backup
    interval: 1m
    input_series:
      - {series: 'spare_backup_interval_seconds{cell="shop", instance="a"}', values: '3600x300'}
    promql_expr_test:
      - {expr: *firing, eval_time: 175m}
      - expr: *firing
        eval_time: 185m
        exp_samples:
          - {labels: '{alertname="SpareBackupOverdue"}', value: 1}

  - name: an alarm links to its own entry in the configured runbook
    external_labels: {spare_runbook: 'https://wiki.example/spare'}
    interval: 1m
    input_series:
      - {series: 'spare_alarms_total{cell="shop", instance="a", alarm="repair_failing"}', values: '0x4 1x30'}
    alert_rule_test:
      - alertname: SpareAlarm
        eval_time: 5m
        exp_alerts:
          - exp_labels: {cell: shop, alarm: repair_failing, severity: warning}
            exp_annotations:
              summary: Cell shop raised the alarm repair_failing.
              runbook_url: https://wiki.example/spare#repair_failing

  - name: one front host is lost, and the proxy of another reaches no server for a while
    interval: 1m
    input_series:
      - {series: 'up{cell="shop", instance="f", job="spare-front"}', values: '0x9 1x20'}
      - {series: 'spare_proxy_healthy{cell="shop", instance="g", job="spare-front"}', values: '1x11 0x9 1x8'}
    promql_expr_test:
      - {expr: *firing, eval_time: 4m}
      - {expr: *firing, eval_time: 8m, exp_samples: [{labels: '{alertname="SpareFrontDown"}', value: 1}]}
      - {expr: *firing, eval_time: 14m}
      - {expr: *firing, eval_time: 20m, exp_samples: [{labels: '{alertname="SpareFrontDown"}', value: 1}]}
      - {expr: *firing, eval_time: 25m}

  - name: a store fills up, and then gets a larger quota
    interval: 1m
    input_series:
      - {series: 'spare_conditions{cell="shop", instance="a", kind="store_filling"}', values: '1x4 0x10'}
      - {series: 'spare_conditions{cell="shop", instance="a", kind="store_full"}', values: '0x4 1x4 0x5'}
    promql_expr_test:
      - {expr: *firing, eval_time: 2m, exp_samples: [{labels: '{alertname="SpareStoreFilling"}', value: 1}]}
      - {expr: *firing, eval_time: 7m, exp_samples: [{labels: '{alertname="SpareStoreFull"}', value: 1}]}
      - {expr: *firing, eval_time: 12m}

  - name: a write is lost and acknowledged, and a daemon keeps failing
    interval: 1m
    input_series:
      - {series: 'spare_conditions{cell="shop", instance="a", kind="writes_lost"}', values: '1x4 0x15'}
      - {series: 'spare_conditions{cell="shop", instance="a", kind="daemon_failing"}', values: '1x14 0x5'}
    promql_expr_test:
      - {expr: *firing, eval_time: 2m, exp_samples: [{labels: '{alertname="SpareWritesLost"}', value: 1}]}
      - {expr: *firing, eval_time: 12m, exp_samples: [{labels: '{alertname="SpareDaemonFailing"}', value: 1}]}
      - {expr: *firing, eval_time: 17m}

  - name: a standby gateway is lost, mail fails and waits, and then no gateway is left
    interval: 1m
    input_series:
      - {series: 'up{cell="shop", instance="g", job="spare-gateway"}', values: '0x30'}
      - {series: 'spare_conditions{cell="shop", instance="a", kind="mail_failed"}', values: '0x9 1x9 0x10'}
      - {series: 'spare_conditions{cell="shop", instance="a", kind="outbox_full"}', values: '0x9 1x9 0x10'}
      - {series: 'spare_conditions{cell="shop", instance="a", kind="mail_delayed"}', values: '1x19 0x10'}
      - {series: 'spare_conditions{cell="shop", instance="a", kind="no_gateway"}', values: '0x19 1x10'}
    promql_expr_test:
      - {expr: *firing, eval_time: 4m}
      - expr: *firing
        eval_time: 12m
        exp_samples:
          - {labels: '{alertname="SpareGatewayDown"}', value: 1}
          - {labels: '{alertname="SpareMailWaits"}', value: 1}
          - {labels: '{alertname="SpareMailFailed"}', value: 1}
          - {labels: '{alertname="SpareOutboxFull"}', value: 1}
      - expr: *firing
        eval_time: 24m
        exp_samples:
          - {labels: '{alertname="SpareGatewayDown"}', value: 1}
          - {labels: '{alertname="SpareGatewayMissing"}', value: 1}
