# Series named `job…` cover all clusters of a job. Those named `installation…` cover one cluster, and the alerts use them.
groups:
  - name: posthorn.recording
    rules:
      - record: job:posthorn_connections:sum
        expr: sum by (job) (posthorn_connections)
      - record: job:posthorn_connections_opened:rate5m
        expr: sum by (job) (rate(posthorn_connections_opened_total[5m]))
      - record: job_cause:posthorn_connections_closed:rate5m
        expr: sum by (job, cause) (rate(posthorn_connections_closed_total[5m]))
      - record: job_cause:posthorn_handshakes_refused:rate5m
        expr: sum by (job, cause) (rate(posthorn_handshakes_refused_total[5m]))
      - record: job:posthorn_handshakes:rate5m
        expr: >-
          sum by (job) (rate(posthorn_connections_opened_total[5m]))
          + sum by (job) (rate(posthorn_handshakes_refused_total[5m]))
      - record: job_outcome:posthorn_posts:rate5m
        expr: sum by (job, outcome) (rate(posthorn_posts_total[5m]))
      - record: job:posthorn_posts:rate5m
        expr: sum by (job) (job_outcome:posthorn_posts:rate5m)
      - record: job_outcome:posthorn_integration_calls:rate5m
        expr: sum by (job, outcome) (rate(posthorn_integration_calls_total[5m]))
      - record: job:posthorn_integration_calls:rate5m
        expr: sum by (job) (rate(posthorn_integration_calls_total[5m]))
      - record: job:posthorn_handshake_seconds:p99_5m
        expr: histogram_quantile(0.99, sum by (job, le) (rate(posthorn_handshake_seconds_bucket[5m])))
      - record: job:posthorn_directory_commit_seconds:p99_5m
        expr: histogram_quantile(0.99, sum by (job, le) (rate(posthorn_directory_commit_seconds_bucket[5m])))
      - record: job:posthorn_integration_call_seconds:p99_5m
        expr: histogram_quantile(0.99, sum by (job, le) (rate(posthorn_integration_call_seconds_bucket[5m])))
      - record: job:posthorn_posts_forward_seconds:p99_5m
        expr: >-
          histogram_quantile(0.99, sum by (job, le) (rate(posthorn_posts_forward_seconds_bucket{outcome="ok"}[5m])))
      - record: installation_cause:posthorn_handshakes_refused:rate5m
        expr: sum by (job, installation, cause) (rate(posthorn_handshakes_refused_total[5m]))
      - record: installation:posthorn_handshakes:rate5m
        expr: >-
          sum by (job, installation) (rate(posthorn_connections_opened_total[5m]))
          + sum by (job, installation) (rate(posthorn_handshakes_refused_total[5m]))
      - record: installation_outcome:posthorn_posts:rate5m
        expr: sum by (job, installation, outcome) (rate(posthorn_posts_total[5m]))
      - record: installation:posthorn_posts:rate5m
        expr: sum by (job, installation) (installation_outcome:posthorn_posts:rate5m)
      - record: installation_outcome:posthorn_integration_calls:rate5m
        expr: sum by (job, installation, outcome) (rate(posthorn_integration_calls_total[5m]))
      - record: installation:posthorn_integration_calls:rate5m
        expr: sum by (job, installation) (rate(posthorn_integration_calls_total[5m]))
      - record: installation:posthorn_directory_commit_seconds:p99_5m
        expr: histogram_quantile(0.99, sum by (job, installation, le) (rate(posthorn_directory_commit_seconds_bucket[5m])))
      - record: installation:posthorn_posts_forward_seconds:p99_5m
        expr: >-
          histogram_quantile(0.99, sum by (job, installation, le) (rate(posthorn_posts_forward_seconds_bucket{outcome="ok"}[5m])))
      - record: installation_outcome:posthorn_publishes:rate5m
        expr: sum by (job, installation, outcome) (rate(posthorn_publishes_total[5m]))
      - record: installation:posthorn_publishes:rate5m
        expr: sum by (job, installation) (installation_outcome:posthorn_publishes:rate5m)
      - record: installation:posthorn_publish_seconds:p99_5m
        expr: histogram_quantile(0.99, sum by (job, installation, le) (rate(posthorn_publish_seconds_bucket[5m])))
