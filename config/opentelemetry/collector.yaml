# An OpenTelemetry Collector configuration that forwards vault-kms-proxy's traces and metrics. See
# docs/operate/tracing.md.
#
# Run the Collector on each control plane node, as a service or as a pod with `hostNetwork: true`.
# It needs the Prometheus receiver, which is included in the `core`, `contrib` and `k8s`
# distributions. To enable traces, add this to vault-kms-proxy's configuration, and reload the daemon:
#   traces: { endpoint: http://127.0.0.1:4317 }
receivers:
  otlp:
    protocols:
      grpc: { endpoint: 127.0.0.1:4317 }
  prometheus:
    config:
      scrape_configs:
        - job_name: vault-kms-proxy
          scrape_interval: 30s
          static_configs:
            - targets: [127.0.0.1:9480]
              labels: { instance: "${env:NODE_NAME}" } # set this variable to the node's name

exporters:
  # Before version 0.144 of the Collector, this exporter is named `otlp`.
  otlp_grpc:
    endpoint: collector.example.com:4317 # your backend; the connection uses TLS

service:
  pipelines:
    traces: { receivers: [otlp], exporters: [otlp_grpc] }
    metrics: { receivers: [prometheus], exporters: [otlp_grpc] }
