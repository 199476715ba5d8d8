{{- $name := include "posthorn.name" . }}
{{- if not (.Values.serviceAccount).existingName }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  {{- include "posthorn.metadata" . | nindent 2 }}
  {{- with (.Values.serviceAccount).annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
automountServiceAccountToken: false
---
{{- end }}
# At most one node is unavailable: draining a host waits until the previous node is ready again.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  {{- include "posthorn.metadata" . | nindent 2 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "posthorn.selector" . | nindent 6 }}
{{- if .Values.networkPolicy.enabled }}
---
# All other traffic is denied. Ports are numbers, because OVN-Kubernetes takes a named port for all ports.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}
  {{- include "posthorn.metadata" . | nindent 2 }}
spec:
  podSelector:
    matchLabels:
      {{- include "posthorn.selector" . | nindent 6 }}
  policyTypes: [Ingress, Egress]
  ingress:
    # Clients from anywhere, and backends that call @connections at the clients' address.
    - ports:
        - port: 8080
    {{- with .Values.networkPolicy.backends }}
    # Backends.
    - from:
        {{- toYaml . | nindent 8 }}
      ports:
        - port: 8081
    {{- end }}
    {{- if (.Values.test).secretName }}
    # The pod of `helm test`.
    - from:
        - podSelector:
            matchLabels:
              {{- include "posthorn.testSelector" . | nindent 14 }}
      ports:
        - port: 8081
    {{- end }}
    # Nodes.
    - from:
        - podSelector:
            matchLabels:
              {{- include "posthorn.selector" . | nindent 14 }}
      ports:
        - port: 7946
          protocol: UDP
    {{- if .Values.config.cell }}
    # Other cells in this namespace.
    - from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: posthorn
      ports:
        - port: 8081
    {{- end }}
    {{- with .Values.networkPolicy.prometheus }}
    # Prometheus. Probes come from the host and need no rule.
    - from:
        {{- toYaml . | nindent 8 }}
      ports:
        - port: 9090
    {{- end }}
    {{- with .Values.networkPolicy.ingress }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
  egress:
    # Nodes.
    - to:
        - podSelector:
            matchLabels:
              {{- include "posthorn.selector" . | nindent 14 }}
      ports:
        - port: 7946
          protocol: UDP
    {{- include "posthorn.dnsRule" . | nindent 4 }}
    {{- if .Values.config.cell }}
    # Other cells in this namespace.
    - to:
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: posthorn
      ports:
        - port: 8081
    {{- end }}
    {{- with .Values.networkPolicy.egress }}
    # Integrations, authorizers, and issuers of tokens.
    {{- toYaml . | nindent 4 }}
    {{- end }}
{{- end }}
{{- if .Values.autoscaling.enabled }}
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  name: {{ $name }}
  {{- include "posthorn.metadata" . | nindent 2 }}
  {{- if include "posthorn.omitsReplicas" . }}
  annotations:
    posthorn.io/replicas: omitted
  {{- end }}
spec:
  scaleTargetRef:
    apiVersion: apps/v1
    kind: StatefulSet
    name: {{ $name }}
  minReplicas: {{ .Values.autoscaling.minReplicas }}
  maxReplicas: {{ .Values.autoscaling.maxReplicas }}
  metrics:
    - type: Pods
      pods:
        metric:
          name: posthorn_connections
        target:
          type: AverageValue
          averageValue: {{ include "posthorn.connectionsPerNode" . | quote }}
  behavior:
    # Removing a node closes its connections. So remove one at a time, and rarely.
    scaleDown:
      stabilizationWindowSeconds: 1800
      policies:
        - type: Pods
          value: 1
          periodSeconds: 600
{{- end }}
