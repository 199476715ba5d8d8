{{- $name := include "posthorn.name" . }}
{{- $restarting := include "posthorn.config" . | fromYaml }}
{{- range (.Files.Get "files/reloaded-sections.yaml" | fromYaml).sections }}
{{- $restarting = omit $restarting . }}
{{- end }}
{{- $_ := unset ($restarting.log | default dict) "filter" }}
{{- with $restarting.cell }}
{{- $_ := set $restarting "cell" (pick . "id") }}
{{- end }}
{{- range list "connections_per_address_max" "connects_burst_max" "connects_per_s_max" "handshake_timeout_ms" "handshakes_max" "header_bytes_max" "retry_after_max_s" "url_bytes_max" }}
{{- $_ := unset ($restarting.edge | default dict) . }}
{{- end }}
{{- $_ := unset ($restarting.api | default dict) "kubernetes" }}
{{- $omitsReplicas := include "posthorn.omitsReplicas" . }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  {{- include "posthorn.metadata" . | nindent 2 }}
  {{- if $omitsReplicas }}
  annotations:
    posthorn.io/replicas: omitted
  {{- end }}
spec:
  serviceName: {{ $name }}-peers
  {{- if not $omitsReplicas }}
  replicas: {{ include "posthorn.replicas" . }}
  {{- end }}
  {{- with .Values.minReadySeconds }}
  minReadySeconds: {{ int . }}
  {{- end }}
  # Start all nodes at once: they are ready only as part of a quorum, so the first would block the others.
  podManagementPolicy: Parallel
  updateStrategy:
    type: RollingUpdate
  # Keep the volumes: only operators decide that a node's data can be deleted.
  persistentVolumeClaimRetentionPolicy:
    whenDeleted: Retain
    whenScaled: Retain
  selector:
    matchLabels:
      {{- include "posthorn.selector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "posthorn.selector" . | nindent 8 }}
        {{- with .Values.podLabels }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      annotations:
        # Covers the sections that take effect after a restart. Nodes reload the others.
        checksum/restarting-sections: {{ $restarting | toYaml | sha256sum }}
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      serviceAccountName: {{ include "posthorn.serviceAccount" . }}
      automountServiceAccountToken: {{ not (empty (include "posthorn.acceptsServiceAccounts" .)) }}
      {{- include "posthorn.pod" . | nindent 6 }}
      # No preStop hook is needed: after SIGTERM, a node serves until load balancers have noticed.
      terminationGracePeriodSeconds: {{ include "posthorn.terminationGracePeriodSeconds" . }}
      affinity:
        podAntiAffinity:
          {{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" (include "posthorn.selector" . | fromYaml)) }}
          {{- if .Values.oneNodePerHost }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - {{- toYaml $term | nindent 14 }}
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                {{- toYaml $term | nindent 16 }}
          {{- end }}
        {{- with .Values.nodeAffinity }}
        nodeAffinity:
          {{- toYaml . | nindent 10 }}
        {{- end }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: {{ .Values.zones.whenUnsatisfiable }}
          labelSelector:
            matchLabels:
              {{- include "posthorn.selector" . | nindent 14 }}
      containers:
        - name: posthorn
          image: {{ include "posthorn.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args: [serve, --config, /etc/posthorn/posthorn.yaml]
          env:
            {{- if not (.Values.config.fabric).advertise }}
            # Not the pod's name: DNS may still return the cached address of the previous pod.
            - name: POSTHORN_FABRIC__ADVERTISE
              valueFrom:
                fieldRef:
                  fieldPath: status.podIP
            {{- end }}
            {{- $hasZone := hasKey (.Values.config.node | default dict) "zone" }}
            {{- range .Values.extraEnv }}
            {{- $hasZone = or $hasZone (eq .name "POSTHORN_NODE__ZONE") }}
            {{- end }}
            {{- if not $hasZone }}
            # Kubernetes 1.35 and later copy this label from the host. Without it, the zone is empty.
            - name: POSTHORN_NODE__ZONE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['topology.kubernetes.io/zone']
            {{- end }}
            {{- if (.Values.tls).api }}
            # For the commands of `kubectl exec`.
            - name: POSTHORN_CA_FILE
              value: /etc/posthorn-tls/api/ca.crt
            - name: POSTHORN_SERVER_NAME
              value: {{ $name }}-api.{{ .Release.Namespace }}
            {{- end }}
            {{- with include "posthorn.protocolVersionVariable" . }}
            {{- . | nindent 12 }}
            {{- end }}
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - name: ws
              containerPort: 8080
            - name: api
              containerPort: 8081
            - name: admin
              containerPort: 9090
            - name: fabric
              containerPort: 7946
              protocol: UDP
          # A node with a long log needs time to read it before it listens.
          startupProbe:
            httpGet:
              path: /livez
              port: admin
            periodSeconds: 2
            failureThreshold: 150
            terminationGracePeriodSeconds: {{ include "posthorn.drainSeconds" . }}
          # Does not depend on the quorum. Otherwise a network partition would restart every node.
          livenessProbe:
            httpGet:
              path: /livez
              port: admin
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
            # A process that hangs makes no progress, so do not wait for a slow drain.
            terminationGracePeriodSeconds: {{ include "posthorn.drainSeconds" . }}
          readinessProbe:
            httpGet:
              path: /readyz
              port: admin
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 2
          securityContext:
            {{- include "posthorn.containerSecurityContext" . | nindent 12 }}
          resources:
            {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            - name: data
              mountPath: /var/lib/posthorn
            # Mount whole folders: files mounted with subPath are never updated.
            - name: config
              mountPath: /etc/posthorn
              readOnly: true
            - name: fabric
              mountPath: /etc/posthorn-fabric
              readOnly: true
            {{- with include "posthorn.fileVolumeMounts" . | trim }}
            {{- . | nindent 12 }}
            {{- end }}
      volumes:
        - name: config
          configMap:
            name: {{ $name }}
        - name: fabric
          projected:
            # 0440: readable only by root and the node's group. In decimal, because YAML versions differ in
            # octal numbers.
            defaultMode: 288
            sources:
              {{- if eq .Values.certificates.mode "certManager" }}
              {{- range $id := until (int .Values.certificates.nodesMax) }}
              - secret:
                  name: {{ include "posthorn.certificatesSecret" $ }}-{{ $id }}
                  items:
                    {{- if eq $id 0 }}
                    - key: ca.crt
                      path: ca.pem
                    {{- end }}
                    - key: tls.crt
                      path: node-{{ $id }}.pem
                    - key: tls.key
                      path: node-{{ $id }}.key
              {{- end }}
              {{- else }}
              - secret:
                  name: {{ include "posthorn.certificatesSecret" . }}
              {{- end }}
        {{- with include "posthorn.fileVolumes" . | trim }}
        {{- . | nindent 8 }}
        {{- end }}
  volumeClaimTemplates:
    # The API server adds `apiVersion` and `kind`. Without them, Argo CD sees a difference.
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
        labels:
          {{- include "posthorn.selector" . | nindent 10 }}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.storage.size }}
