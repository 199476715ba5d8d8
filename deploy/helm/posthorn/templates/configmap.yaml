{{- include "posthorn.check" . }}
{{- if .Release.IsUpgrade }}
{{- /* Values from before a disaster recovery must not replace the configuration of the new generation. */}}
{{- $installed := lookup "v1" "ConfigMap" .Release.Namespace (include "posthorn.name" .) }}
{{- $current := dig "data" "posthorn.yaml" "" $installed | fromYaml | dig "cluster" "generation" 0 | int }}
{{- if lt (dig "generation" 0 (.Values.config.cluster | default dict) | int) $current }}
{{- fail (printf "config.cluster.generation: the cluster has begun generation %d and cannot return to an earlier one: set this value to %d. If you have raised it by mistake, and no pod has become ready with it, use `helm rollback`" $current $current) }}
{{- end }}
{{- end }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "posthorn.name" . }}
  {{- include "posthorn.metadata" . | nindent 2 }}
data:
  # Nodes reload it within seconds after it arrives in their pods.
  posthorn.yaml: |
    {{- include "posthorn.config" . | nindent 4 }}
