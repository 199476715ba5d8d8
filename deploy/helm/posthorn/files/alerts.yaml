# `severity: page` needs someone now, `ticket` can wait until the morning. Each alert has an entry in
# docs/runbook.md. The labels `job` and `installation` identify a cluster. A single cluster needs no `installation`.
# Alerts on metrics that all programs export select the job `posthorn`.
groups:
  - name: posthorn.alerts
    rules:
      - alert: PosthornAllNodesDown
        expr: >-
          max by (job, installation) (up{job="posthorn"}) == 0
        for: 1m
        labels: { severity: page }
        annotations:
          summary: 'No node of {{ or $labels.installation $labels.job }} can be scraped'
          description: 'All nodes are down, or Prometheus cannot reach them or has no permission.'
          runbook: docs/runbook.md#posthornallnodesdown
      - alert: PosthornTargetsMissing
        expr: >-
          (group by (job, installation) (last_over_time(up{job="posthorn",installation!=""}[1d]))
          unless group by (job, installation) (up{job="posthorn"}))
          or on (job) absent(up{job="posthorn"})
        for: 2m
        labels: { severity: page }
        annotations:
          summary: 'Prometheus finds no node of {{ or $labels.installation $labels.job }}'
          description: 'The nodes were removed, or service discovery does not find them.'
          runbook: docs/runbook.md#posthorntargetsmissing
      - alert: PosthornNoQuorum
        expr: >-
          max by (job, installation) (posthorn_ready) == 0
        for: 30s
        labels: { severity: page }
        annotations:
          summary: 'No node of {{ or $labels.installation $labels.job }} is ready'
          description: 'Clients cannot connect. The nodes are paused, and close their connections after cluster.pause_max_s.'
          runbook: docs/runbook.md#posthornnoquorum
      - alert: PosthornNoLeader
        expr: >-
          sum by (job, installation) (posthorn_raft_is_leader) == 0
        for: 30s
        labels: { severity: page }
        annotations:
          summary: '{{ or $labels.installation $labels.job }} has no Raft leader'
          description: 'No client can connect. An election takes about a second.'
          runbook: docs/runbook.md#posthornnoleader
      - alert: PosthornPostsFail
        expr: >-
          sum by (job, installation) (installation_outcome:posthorn_posts:rate5m{outcome=~"unavailable|unknown|busy"}) / installation:posthorn_posts:rate5m > 0.01
        for: 5m
        labels: { severity: page }
        annotations:
          summary: '{{ $value | humanizePercentage }} of posts in {{ or $labels.installation $labels.job }} fail, or their outcome is unknown'
          description: 'Backends get UNAVAILABLE or DEADLINE_EXCEEDED.'
          runbook: docs/runbook.md#posthornpostsfail
      - alert: PosthornPublishesFail
        expr: >-
          sum by (job, installation) (installation_outcome:posthorn_publishes:rate5m{outcome=~"unavailable|unknown|busy"}) / installation:posthorn_publishes:rate5m > 0.01
        for: 5m
        labels: { severity: page }
        annotations:
          summary: '{{ $value | humanizePercentage }} of publishes in {{ or $labels.installation $labels.job }} fail, or their outcome is unknown'
          description: 'Backends get UNAVAILABLE, RESOURCE_EXHAUSTED or DEADLINE_EXCEEDED.'
          runbook: docs/runbook.md#posthornpublishesfail
      - alert: PosthornHandshakesFail
        expr: >-
          sum by (job, installation) (installation_cause:posthorn_handshakes_refused:rate5m{cause=~"not_ready|too_many|too_many_handshakes|too_fast|memory|overloaded|backend_failed|timed_out"}) / installation:posthorn_handshakes:rate5m > 0.05
        for: 5m
        labels: { severity: page }
        annotations:
          summary: '{{ $value | humanizePercentage }} of handshakes in {{ or $labels.installation $labels.job }} fail because of the nodes or backends'
          description: 'Nodes reject clients that sent a valid request.'
          runbook: docs/runbook.md#posthornhandshakesfail
      - alert: PosthornApiFull
        expr: >-
          sum by (job, installation, instance) (increase(posthorn_api_connections_refused_total{cause="full"}[5m])) > 0
        for: 5m
        labels: { severity: page }
        annotations:
          summary: '{{ $labels.instance }} rejects backends: its API has no free connections'
          description: 'Authenticated callers use all of them. Others get 503 or UNAVAILABLE.'
          runbook: docs/runbook.md#posthornapifull
      - alert: PosthornIntegrationsFail
        expr: >-
          sum by (job, installation) (installation_outcome:posthorn_integration_calls:rate5m{outcome!="answered"}) / installation:posthorn_integration_calls:rate5m > 0.05
        for: 10m
        labels: { severity: page }
        annotations:
          summary: '{{ $value | humanizePercentage }} of calls to backends in {{ or $labels.installation $labels.job }} fail'
          description: 'Backends do not reply in time, cannot be reached, or have too many calls waiting.'
          runbook: docs/runbook.md#posthornintegrationsfail
      - alert: PosthornNodeDown
        expr: >-
          up{job="posthorn"} == 0
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: '{{ $labels.instance }} cannot be scraped'
          description: 'The node is down, or Prometheus cannot reach it or has no permission.'
          runbook: docs/runbook.md#posthornnodedown
      - alert: PosthornNodeNotReady
        expr: >-
          posthorn_ready == 0 unless posthorn_drain_phase > 0
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: '{{ $labels.instance }} is not ready'
          description: 'It runs, but is not part of a quorum. The cluster survives one such node of three, or two of five.'
          runbook: docs/runbook.md#posthornnodenotready
      - alert: PosthornNodePaused
        expr: >-
          posthorn_paused == 1 or increase(posthorn_pauses_total[15m]) > 0
        labels: { severity: ticket }
        annotations:
          summary: '{{ $labels.instance }} is paused, or paused within the last 15 minutes'
          description: 'Its lease ended. A paused node rejects new clients, and keeps its connections for cluster.pause_max_s.'
          runbook: docs/runbook.md#posthornnodepaused
      - alert: PosthornNodeOverloaded
        expr: >-
          avg_over_time(posthorn_overloaded[5m]) > 0.5
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: '{{ $labels.instance }} is overloaded {{ $value | humanizePercentage }} of the time'
          description: 'It slows or rejects publishers or new clients. Connected clients stay.'
          runbook: docs/runbook.md#posthornnodeoverloaded
      - alert: PosthornDiskLow
        expr: >-
          posthorn_disk_is_low == 1
        for: 1m
        labels: { severity: ticket }
        annotations:
          summary: '{{ $labels.instance }} has little free disk space'
          description: 'The node shuts down. If the others would lose the quorum, it continues until the disk is full.'
          runbook: docs/runbook.md#posthorndisklow
      - alert: PosthornNodeRestarts
        expr: >-
          changes(process_start_time_seconds{job="posthorn"}[1h]) > 2
        labels: { severity: ticket }
        annotations:
          summary: '{{ $labels.instance }} was started {{ $value }} times within an hour'
          description: 'Each time, its clients lost their connections.'
          runbook: docs/runbook.md#posthornnoderestarts
      - alert: PosthornEvictions
        expr: >-
          sum by (job, installation) (increase(posthorn_evictions_total[15m])) > 0
        labels: { severity: ticket }
        annotations:
          summary: 'A node of {{ or $labels.installation $labels.job }} did not respond and was evicted'
          description: 'It crashed, froze or was disconnected. Its clients lost their connections, and other nodes call their $disconnect.'
          runbook: docs/runbook.md#posthornevictions
      - alert: PosthornElections
        expr: >-
          max by (job, installation) (increase(posthorn_raft_leader_changes_total[15m])) > 3
        labels: { severity: ticket }
        annotations:
          summary: 'The leader of {{ or $labels.installation $labels.job }} changed {{ $value | humanize }} times within 15 minutes'
          description: 'The network between the nodes, their disks or their CPUs are sometimes too slow.'
          runbook: docs/runbook.md#posthornelections
      - alert: PosthornDisconnectsPending
        expr: >-
          max by (job, installation) (posthorn_directory_orphans_oldest_seconds) > 600
        for: 1m
        labels: { severity: ticket }
        annotations:
          summary: '$disconnect calls in {{ or $labels.installation $labels.job }} have been pending for {{ $value | humanizeDuration }}'
          description: 'Backends still consider these clients connected. The calls are repeated for cluster.disconnect_retry_max_s.'
          runbook: docs/runbook.md#posthorndisconnectspending
      - alert: PosthornCommitsSlow
        expr: >-
          installation:posthorn_directory_commit_seconds:p99_5m > 0.25
        for: 10m
        labels: { severity: ticket }
        annotations:
          summary: '1 % of commits in {{ or $labels.installation $labels.job }} take more than {{ $value | humanizeDuration }}'
          description: 'Each connect waits for a commit. The nodes'' disks or the network between them are slow.'
          runbook: docs/runbook.md#posthorncommitsslow
      - alert: PosthornReplicaBehind
        expr: >-
          posthorn_directory_lag_entries > 10000
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: '{{ $labels.instance }} is {{ $value }} log entries behind'
          description: 'Posts through it to new connections are slow, because it must catch up first.'
          runbook: docs/runbook.md#posthornreplicabehind
      - alert: PosthornReplicaStalled
        expr: >-
          max_over_time(posthorn_replica_stalled[15m]) == 1
        labels: { severity: ticket }
        annotations:
          summary: '{{ $labels.instance }} has stepped aside within the last 15 minutes'
          description: 'Its copy of the directory did not keep up with the other nodes. Its disk may hang.'
          runbook: docs/runbook.md#posthornreplicastalled
      - alert: PosthornPostsSlow
        expr: >-
          installation:posthorn_posts_forward_seconds:p99_5m > 0.25
        for: 10m
        labels: { severity: ticket }
        annotations:
          summary: '1 % of posts between nodes of {{ or $labels.installation $labels.job }} take more than {{ $value | humanizeDuration }}'
          description: 'Posts to connections of the called node are not affected.'
          runbook: docs/runbook.md#posthornpostsslow
      - alert: PosthornPublishesSlow
        expr: >-
          installation:posthorn_publish_seconds:p99_5m > 1
        for: 10m
        labels: { severity: ticket }
        annotations:
          summary: '1 % of publishes in {{ or $labels.installation $labels.job }} take more than {{ $value | humanizeDuration }}'
          description: 'Nodes are overloaded or do not answer, or publishes wait for slow clients.'
          runbook: docs/runbook.md#posthornpublishesslow
      - alert: PosthornPublishesMisdirected
        expr: >-
          installation_outcome:posthorn_publishes:rate5m{outcome="unknown_stage"} > 0
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: 'Backends of {{ or $labels.installation $labels.job }} publish to a stage that does not exist'
          description: 'These messages reach no client.'
          runbook: docs/runbook.md#posthornpublishesmisdirected
      - alert: PosthornHistoriesUnprotected
        expr: >-
          posthorn_histories_unprotected > 0
          and on (job, installation) count by (job, installation) (up{job="posthorn"}) > 1
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: '{{ $value }} histories of {{ $labels.instance }} have no second copy'
          description: 'They are lost if this node fails.'
          runbook: docs/runbook.md#posthornhistoriesunprotected
      - alert: PosthornHistoriesTrimmed
        expr: >-
          increase(posthorn_history_trims_total[15m]) > 0
        labels: { severity: ticket }
        annotations:
          summary: '{{ $labels.instance }} shortens histories for lack of memory'
          description: 'Clients that return may miss messages that their stage should still keep.'
          runbook: docs/runbook.md#posthornhistoriestrimmed
      - alert: PosthornHistoryGaps
        expr: >-
          sum by (job, installation, cause) (increase(posthorn_history_gaps_total[15m]))
          > on (job, installation) group_left 10 + 0.05 * sum by (job, installation) (posthorn_connections)
        labels: { severity: ticket }
        annotations:
          summary: 'Clients of {{ or $labels.installation $labels.job }} missed messages {{ $value | humanize }} times within 15 minutes: {{ $labels.cause }}'
          description: 'They got the notice reset, and must load their state again.'
          runbook: docs/runbook.md#posthornhistorygaps
      - alert: PosthornPeersRefused
        expr: >-
          sum by (job, installation, instance, cause) (increase(posthorn_peers_refused_total[15m])) > 0
        labels: { severity: ticket }
        annotations:
          summary: '{{ $labels.instance }} rejects other nodes: {{ $labels.cause }}'
          description: 'A node has the wrong certificate, cluster, generation or version, or someone else connects to the port for nodes.'
          runbook: docs/runbook.md#posthornpeersrefused
      - alert: PosthornLinkBroken
        expr: posthorn_fabric_links_broken > 0
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: '{{ $labels.instance }} hears {{ $value }} nodes only through a third one'
          description: 'Clients are not affected, but the traffic takes one more hop and depends on the third node.'
          runbook: docs/runbook.md#posthornlinkbroken
      - alert: PosthornConnectionsUnprotected
        expr: posthorn_connections_unprotected > 0
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: '{{ $value }} connections of {{ $labels.instance }} have no second copy'
          description: 'They end if this node fails.'
          runbook: docs/runbook.md#posthornconnectionsunprotected
      - alert: PosthornClientsTooSlow
        expr: >-
          sum by (job, installation) (installation_outcome:posthorn_posts:rate5m{outcome="too_slow"}) / installation:posthorn_posts:rate5m > 0.01
        for: 10m
        labels: { severity: ticket }
        annotations:
          summary: '{{ $value | humanizePercentage }} of posts in {{ or $labels.installation $labels.job }} are rejected because clients read too slowly'
          description: 'Backends send more to some clients than these or their networks can receive.'
          runbook: docs/runbook.md#posthornclientstooslow
      - alert: PosthornOutboxesLarge
        expr: >-
          posthorn_outbox_bytes / on (job, installation, instance) process_resident_memory_bytes > 0.5
        for: 10m
        labels: { severity: ticket }
        annotations:
          summary: 'Messages for slow clients use half of the memory of {{ $labels.instance }}'
          description: 'If this continues, the node may run out of memory and be killed.'
          runbook: docs/runbook.md#posthornoutboxeslarge
      - alert: PosthornFileDescriptorsShort
        expr: >-
          process_open_fds{job="posthorn"} / process_max_fds{job="posthorn"} > 0.6
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: '{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its file descriptors'
          description: 'Each connection uses one. Clients are rejected when they have used their share.'
          runbook: docs/runbook.md#posthornfiledescriptorsshort
      - alert: PosthornConfigurationRefused
        expr: posthorn_config_invalid > 0
        labels: { severity: ticket }
        annotations:
          summary: 'The configuration of {{ $labels.instance }} is invalid'
          description: 'The node serves its previous API definitions until the files are corrected.'
          runbook: docs/runbook.md#posthornconfigurationrefused
      - alert: PosthornCertificateRefused
        expr: >-
          increase(posthorn_certificate_reloads_total{outcome="refused"}[15m]) > 0
        labels: { severity: ticket }
        annotations:
          summary: 'A changed certificate or key of {{ $labels.instance }} is invalid'
          description: 'The node uses the previous one until it expires.'
          runbook: docs/runbook.md#posthorncertificaterefused
      - alert: PosthornCertificateExpires
        expr: >-
          posthorn_certificate_expiry_timestamp_seconds - time() < 14 * 86400
          and posthorn_certificate_expiry_timestamp_seconds - time() >= 2 * 86400
        labels: { severity: ticket }
        annotations:
          summary: 'A certificate of {{ $labels.instance }}, section {{ $labels.section }}, expires within two weeks'
          description: 'It should have been renewed by now.'
          runbook: docs/runbook.md#posthorncertificateexpires
      - alert: PosthornCertificateExpiresSoon
        expr: >-
          posthorn_certificate_expiry_timestamp_seconds - time() < 2 * 86400
        labels: { severity: page }
        annotations:
          summary: 'A certificate of {{ $labels.instance }}, section {{ $labels.section }}, expires within two days, or has expired'
          description: 'Then clients, backends or other nodes reject the node.'
          runbook: docs/runbook.md#posthorncertificateexpiressoon
      - alert: PosthornAccessLogDropped
        expr: >-
          increase(posthorn_access_log_lines_dropped_total[15m]) > 0
        labels: { severity: ticket }
        annotations:
          summary: '{{ $labels.instance }} drops lines of access logs'
          description: 'The file or pipe is too slow for them.'
          runbook: docs/runbook.md#posthornaccesslogdropped
      - alert: PosthornSpansDropped
        expr: >-
          sum by (job, installation, instance) (increase(posthorn_spans_dropped_total[5m])) > 0
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: '{{ $labels.instance }} has dropped parts of traces for a quarter of an hour'
          description: 'The collector cannot be reached, rejects them, or is too slow.'
          runbook: docs/runbook.md#posthornspansdropped
