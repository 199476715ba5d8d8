{{- if .Values.validateConfig }}
{{- $name := printf "%s-validate" (include "posthorn.name" .) }}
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
  activeDeadlineSeconds: 120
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
      restartPolicy: Never
      automountServiceAccountToken: false
      enableServiceLinks: false
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      securityContext:
        {{- include "posthorn.podSecurityContext" . | nindent 8 }}
      {{- with .Values.nodeSelector }}
      nodeSelector:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.tolerations }}
      tolerations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      containers:
        - name: posthorn
          image: {{ include "posthorn.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args: [check, /etc/posthorn/posthorn.yaml]
          env:
            # This pod's name does not end in a number, from which `id: hostname` could take the ID.
            - name: POSTHORN_NODE__ID
              value: "0"
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          securityContext:
            {{- include "posthorn.containerSecurityContext" . | nindent 12 }}
          resources:
            requests:
              cpu: 50m
              memory: 64Mi
            limits:
              memory: 256Mi
          volumeMounts:
            - name: config
              mountPath: /etc/posthorn
              readOnly: true
            {{- with include "posthorn.fileVolumeMounts" . | trim }}
            {{- . | nindent 12 }}
            {{- end }}
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - name: config
          configMap:
            name: {{ $name }}
        {{- with include "posthorn.fileVolumes" . | trim }}
        {{- . | nindent 8 }}
        {{- end }}
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
{{- end }}
