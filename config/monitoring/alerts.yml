# Prometheus alerting rules for Highwater. They expect one scrape job for each cluster.
# The thresholds of latency, lag and age are starting points: set them to what your services need.
groups:
  # Each node exports its view of the whole cluster. The view of an isolated or stalled node is stale, and is left out.
  - name: highwater-availability
    rules:
      - alert: HighwaterNodeDown
        expr: up == 0 and on (job, instance) max_over_time(highwater_build_info[1d])
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot be scraped"
          description: "Check the process and its log. `highwater cluster status` shows whether the other nodes reach it."

      - alert: HighwaterNodeIsolated
        expr: highwater_isolated == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} does not reach a majority of the nodes"
          description: "Start the nodes that are down, or repair the network between them."

      - alert: HighwaterPeerUnreachable
        expr: highwater_peers{state="suspected"} > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} gets no heartbeats from {{ $value }} nodes"
          description: "`highwater cluster status` names them."

      - alert: HighwaterPartitionsOffline
        expr: |
          max by (job) (highwater_partitions_offline
            unless on (job, instance) (highwater_isolated + highwater_disk_stalled > 0)) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} partitions have lost a majority of their replicas"
          description: "Waiting does not help. `highwater cluster status` names the partitions."

      - alert: HighwaterPartitionsLeaderless
        expr: |
          max by (job) (highwater_partitions_leaderless
            unless on (job, instance) (highwater_isolated + highwater_disk_stalled > 0)) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} partitions accept no writes"
          description: "They have no leader or no quorum. `highwater cluster status` names the replicas that are missing."

      - alert: HighwaterControllerLeaderless
        expr: |
          max by (job) (highwater_controller_leaderless
            unless on (job, instance) (highwater_isolated + highwater_disk_stalled > 0)) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "The controller cannot commit"
          description: "Topics cannot be changed and producers cannot start until a majority of the voters is back."

      - alert: HighwaterCoordinatorsLeaderless
        expr: |
          max by (job) (highwater_coordinators_leaderless
            unless on (job, instance) (highwater_isolated + highwater_disk_stalled > 0)) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} consumer group coordinators cannot commit"
          description: "Their consumer groups cannot join or commit offsets until a majority of the voters is back."

      - alert: HighwaterPartitionsUnderReplicated
        expr: |
          max by (job) (highwater_partitions_under_replicated
            unless on (job, instance) (highwater_isolated + highwater_disk_stalled > 0)) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} partitions have a replica out of sync"
          description: "Do not stop another node unless `highwater cluster safe-to-stop` allows it."

      - alert: HighwaterReplicaLagging
        expr: |
          max by (job, replica_node) (highwater_replica_lag_seconds
            unless on (job, instance) (highwater_isolated + highwater_disk_stalled > 0)) > 60
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "A replica on node {{ $labels.replica_node }} is {{ $value | humanizeDuration }} behind"
          description: "Check the disk, CPU and network of that node."

      - alert: HighwaterReplicasUnhealthy
        expr: highwater_replicas_unhealthy > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has {{ $value }} damaged or failed replicas"
          description: "`highwater cluster status` shows the progress of the repair."

      - alert: HighwaterMovesStalled
        expr: |
          max by (job) (highwater_moves_stalled
            unless on (job, instance) (highwater_isolated + highwater_disk_stalled > 0)) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} moves of replicas make no progress"
          description: "`highwater cluster moves` names what each move waits for."

      - alert: HighwaterLeadersUnstable
        expr: increase(highwater_leaderships_won_total[10m]) > 3 * (highwater_partitions_hosted + 1)
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} keeps winning elections"
          description: "Check the CPU load, the network and the duration of log flushes."

  - name: highwater-resources
    rules:
      - alert: HighwaterNodeProblem
        expr: highwater_problems > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} reports a problem of the kind {{ $labels.cause }}"
          description: "`highwater cluster status` names the link, the disk or the background work."

      - alert: HighwaterDiskStalled
        expr: highwater_disk_stalled == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "A write to the disk of {{ $labels.instance }} does not finish"
          description: "The other nodes have taken over its partitions if they can. Check the device and the kernel log."

      - alert: HighwaterDiskFull
        expr: highwater_disk_full == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} accepts no records for lack of disk space or inodes"
          description: "Add space, shorten the retention of the largest topics, or delete topics."

      - alert: HighwaterDiskFillingUp
        expr: predict_linear(highwater_disk_free_bytes[1h], 6 * 3600) < 0
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "The disk of {{ $labels.instance }} will be full within 6 hours"
          description: "Add space, or shorten the retention of the largest topics."

      - alert: HighwaterInodesRunningOut
        expr: predict_linear(highwater_disk_free_inodes[1h], 6 * 3600) < 0 and highwater_disk_free_inodes >= 0
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "The file system of {{ $labels.instance }} will have no free inodes within 6 hours"
          description: "Remove other files from it, shorten retention, or raise log.segment_bytes."

      - alert: HighwaterRecordsLost
        expr: highwater_lost_ranges > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has {{ $value }} damaged ranges of which no replica has an intact copy"
          description: "`highwater cluster status` names the offsets, and `highwater repair` drops them."

      - alert: HighwaterDamageFound
        expr: increase(highwater_damage_found_total[1h]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has found damaged data"
          description: "`highwater cluster status` shows whether it was repaired. Replace the disk if it happens again."

      - alert: HighwaterBackgroundTaskBehind
        expr: highwater_background_task_behind == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The task {{ $labels.task }} of {{ $labels.instance }} is behind"
          description: "`highwater cluster status` names the remedy."

      - alert: HighwaterFileDescriptorsLow
        expr: process_open_fds / process_max_fds > 0.8 and on (job, instance) highwater_build_info
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its file descriptors"
          description: "Raise the hard limit of open files."

      - alert: HighwaterNodeRestarting
        expr: changes(process_start_time_seconds[30m]) > 2 and on (job, instance) highwater_build_info
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has restarted {{ $value }} times in 30 minutes"
          description: "Check its log, and whether it exceeds its memory limit."

      - alert: HighwaterCertificateExpiring
        expr: highwater_certificate_expiration_timestamp_seconds - time() < 30 * 86400
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "The certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          description: "Renew it with `highwater cert node`; the node reloads it without a restart."

  - name: highwater-clients
    rules:
      - alert: HighwaterRequestsFailing
        expr: |
          sum by (job, protocol, request) (
            rate(highwater_request_errors_total{request=~"produce|fetch|commit|acquire|settle"}[5m])
          ) / sum by (job, protocol, request) (rate(highwater_request_seconds_count[5m])) > 0.05
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value | humanizePercentage }} of the {{ $labels.protocol }} {{ $labels.request }} requests fail"
          description: "The label `error` of highwater_request_errors_total gives the reason."

      - alert: HighwaterProduceSlow
        expr: |
          histogram_quantile(0.99,
            sum by (job, instance, le) (rate(highwater_request_seconds_bucket{request="produce"}[5m]))) > 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Produce requests at {{ $labels.instance }} take {{ $value | humanizeDuration }} (99th percentile)"
          description: "Check the duration of log flushes, the CPU load and the memory pools."

      - alert: HighwaterConsumerGroupLagging
        expr: max by (job, group, topic) (highwater_group_lag_seconds) > 300
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Consumer group {{ $labels.group }} is {{ $value | humanizeDuration }} behind in {{ $labels.topic }}"
          description: "`highwater group describe {{ $labels.group }}` shows the lag and the member of each partition."

      - alert: HighwaterQueueBacklogOld
        expr: max by (job, topic, queue) (highwater_queue_oldest_record_age_seconds) > 900
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The oldest record in queue {{ $labels.queue }} of {{ $labels.topic }} is {{ $value | humanizeDuration }} old"
          description: "The queue has too few workers, or a job hangs or keeps failing. `highwater group describe {{ $labels.queue }}` names the record."

      - alert: HighwaterQueuePaused
        expr: sum by (job, topic, queue) (highwater_queue_paused_partitions) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Queue {{ $labels.queue }} of {{ $labels.topic }} is paused in {{ $value }} partitions"
          description: "`highwater group describe {{ $labels.queue }}` gives the reasons."

      - alert: HighwaterQueueHasDeadLetters
        expr: sum by (job, topic, queue) (highwater_queue_dead_records) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Queue {{ $labels.queue }} of {{ $labels.topic }} has {{ $value }} dead letters"
          description: "Inspect them with `highwater dlq list`, then replay or purge them."

      - alert: HighwaterScheduleLate
        expr: max by (job, topic) (highwater_queue_schedule_lateness_seconds) > 60
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Scheduled records in {{ $labels.topic }} are {{ $value | humanizeDuration }} overdue"
          description: "Check the health of their target topic."

      - alert: HighwaterMirrorStalled
        expr: max by (job, mirror) (highwater_mirror_fetch_age_seconds) > 60
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "Mirror {{ $labels.mirror }} has not fetched a partition for {{ $value | humanizeDuration }}"
          description: "A failover would lose everything since. `highwater mirror status` gives the cause, or shows that it is paused."

      - alert: HighwaterMirrorNeedsAttention
        expr: sum by (job, mirror) (highwater_mirror_problems) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Mirror {{ $labels.mirror }} has {{ $value }} problems"
          description: "A topic may have diverged from its source, or lack records. See `highwater mirror status`."

      - alert: HighwaterArchiveNeedsAttention
        expr: highwater_archive_problems > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has {{ $value }} problems with the bucket"
          description: "`highwater cluster status` names them. Records that cannot be uploaded stay on the disks."

      - alert: HighwaterArchiveNotRestorable
        expr: time() - (highwater_archive_restorable_timestamp_seconds != 0) > 900
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "The bucket has no complete recovery point of the last 15 minutes for {{ $labels.instance }}"
          description: "Uploads are behind, or an object or a key is missing. See `highwater cluster status`."

      # Keep the threshold well above archive.recovery_interval_ms.
      - alert: HighwaterArchiveManifestStale
        expr: time() - (highwater_archive_manifest_timestamp_seconds > 0) > 900
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has written no manifest to the bucket for {{ $value | humanizeDuration }}"
          description: "A restore from the bucket could lose everything since. Check the bucket with `highwater doctor`."
