{{- if .Values.validateConfig }}
{{- $name := printf "%s-validate" (include "posthorn.name" .) }}
{{- $account := include "posthorn.serviceAccount" . }}
{{- $hasAccount := or (.Values.serviceAccount).existingName (lookup "v1" "ServiceAccount" .Release.Namespace $account) }}
{{- $needsAccount := and (not $hasAccount) (include "posthorn.seesCluster" .) }}
# Before each installation or upgrade, `posthorn check` validates the new configuration with the new image. If it
# fails, `helm` fails, and the running nodes are not changed.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  {{- include "posthorn.metadata" . | nindent 2 }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-weight: "-1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
data:
  posthorn.yaml: |
    {{- include "posthorn.config" . | nindent 4 }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}
  {{- include "posthorn.metadata" . | nindent 2 }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation
spec:
  # Until then, its log has the digest for `posthorn cluster wait`.
  ttlSecondsAfterFinished: 86400
  backoffLimit: 0
  # The job also fails if the image cannot be pulled.
  activeDeadlineSeconds: {{ (.Values.validateJob).activeDeadlineSeconds | default 600 | int }}
  template:
    metadata:
      labels:
        app.kubernetes.io/name: posthorn-validate
        app.kubernetes.io/instance: {{ .Release.Name }}
        {{- with (.Values.validateJob).podLabels }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      {{- with (.Values.validateJob).podAnnotations }}
      annotations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      {{- if or $hasAccount $needsAccount }}
      serviceAccountName: {{ $account }}
      {{- end }}
      {{- $args := list "check" "/etc/posthorn/posthorn.yaml" }}
      {{- include "posthorn.commandPod" (dict "root" . "configMap" $name "args" $args) | nindent 6 }}
{{- if $needsAccount }}
---
# Hooks run before Helm creates the nodes' account, and a cloud's role is bound to its name. So the first job gets a
# temporary account of that name. If a failed job leaves it behind, the next installation adopts it.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $account }}
  {{- include "posthorn.metadata" . | nindent 2 }}
    app.kubernetes.io/managed-by: Helm
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-weight: "-1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    meta.helm.sh/release-name: {{ .Release.Name | quote }}
    meta.helm.sh/release-namespace: {{ .Release.Namespace | quote }}
    {{- with (.Values.serviceAccount).annotations }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
automountServiceAccountToken: false
{{- end }}
{{- end }}
