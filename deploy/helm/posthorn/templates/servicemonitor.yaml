{{- if .Values.prometheus.serviceMonitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ include "posthorn.name" . }}
  {{- include "posthorn.metadata" . | nindent 2 }}
    {{- with .Values.prometheus.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  selector:
    matchLabels:
      {{- include "posthorn.selector" . | nindent 6 }}
      posthorn.io/scrape: "true"
  endpoints:
    - port: admin
      interval: {{ .Values.prometheus.serviceMonitor.interval }}
      {{- with .Values.prometheus.tokenSecret }}
      # The token of a principal with the permission */*/metrics.
      authorization:
        credentials:
          {{- toYaml . | nindent 10 }}
      {{- end }}
      relabelings:
        - targetLabel: job
          replacement: posthorn
        # NAMESPACE/RELEASE, so that a healthy cluster does not hide the outage of another.
        - targetLabel: installation
          sourceLabels: [__meta_kubernetes_namespace, __meta_kubernetes_service_label_app_kubernetes_io_instance]
          separator: /
{{- end }}
