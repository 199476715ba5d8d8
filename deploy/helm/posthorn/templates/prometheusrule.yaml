{{- if .Values.prometheus.rules.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ include "posthorn.name" . }}
  {{- include "posthorn.metadata" . | nindent 2 }}
    {{- with .Values.prometheus.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  groups:
    {{- range list "files/recording.yaml" "files/alerts.yaml" }}
    {{- $groups := ($.Files.Get . | fromYaml).groups }}
    {{- with $url := $.Values.prometheus.rules.runbookUrl }}
    {{- range $groups }}
    {{- range .rules }}
    {{- if .alert }}
    {{- $_ := set .annotations "runbook_url" (printf "%s#%s" $url (lower .alert)) }}
    {{- end }}
    {{- end }}
    {{- end }}
    {{- end }}
    {{- $groups | toYaml | nindent 4 }}
    {{- end }}
{{- end }}
