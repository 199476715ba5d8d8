{{- $name := include "posthorn.name" . }}
# DNS names of the nodes, also of those that are not ready: to become ready, they must find each other.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-peers
  {{- include "posthorn.metadata" . | nindent 2 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- include "posthorn.selector" . | nindent 4 }}
  ports:
    - name: fabric
      port: 7946
      targetPort: fabric
      protocol: UDP
{{- range $id := until (int .Values.cluster.initialVoters) }}
---
# For the first contact. This name exists before its pod, while DNS may cache that the pod's own name does not exist.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-voter-{{ $id }}
  {{- include "posthorn.metadata" $ | nindent 2 }}
spec:
  publishNotReadyAddresses: true
  selector:
    {{- include "posthorn.selector" $ | nindent 4 }}
    statefulset.kubernetes.io/pod-name: {{ $name }}-{{ $id }}
  ports:
    - name: fabric
      port: 7946
      targetPort: fabric
      protocol: UDP
{{- end }}
---
# For clients.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  {{- include "posthorn.metadata" . | nindent 2 }}
  {{- $annotations := dict }}
  {{- if ((.Values.ingress).gke).enabled }}
  {{- $_ := set $annotations "cloud.google.com/backend-config" (dict "default" $name | toJson) }}
  {{- /* The load balancer then reaches pods directly, as the port of its health check requires. */}}
  {{- $_ := set $annotations "cloud.google.com/neg" (dict "ingress" true | toJson) }}
  {{- end }}
  {{- with mergeOverwrite $annotations (.Values.edgeService.annotations | default dict) }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.edgeService.type }}
  {{- if ne .Values.edgeService.type "ClusterIP" }}
  # Preserves the clients' addresses, and avoids a second hop.
  externalTrafficPolicy: Local
  {{- end }}
  {{- with .Values.edgeService.loadBalancerClass }}
  loadBalancerClass: {{ . | quote }}
  {{- end }}
  {{- with .Values.edgeService.ipFamilyPolicy }}
  ipFamilyPolicy: {{ . }}
  {{- end }}
  {{- with .Values.edgeService.loadBalancerSourceRanges }}
  loadBalancerSourceRanges:
    {{- toYaml . | nindent 4 }}
  {{- end }}
  selector:
    {{- include "posthorn.selectorForClients" . | nindent 4 }}
  ports:
    - name: ws
      port: {{ .Values.edgeService.port }}
      targetPort: ws
      {{- if and (.Values.httpRoute).enabled (not ((.Values.httpRoute).gke).enabled) }}
      appProtocol: kubernetes.io/ws
      {{- end }}
    {{- if and (.Values.tls).edge (ne (int .Values.edgeService.port) 443) }}
    - name: wss
      port: 443
      targetPort: ws
    {{- end }}
---
# For backends. Leads to any node.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-api
  {{- include "posthorn.metadata" . | nindent 2 }}
spec:
  {{- if (.Values.config.cluster).serve_without_quorum }}
  # Paused nodes are not ready, but still serve backends.
  publishNotReadyAddresses: true
  {{- end }}
  selector:
    {{- include "posthorn.selectorForBackends" . | nindent 4 }}
  ports:
    - name: api
      port: 8081
      targetPort: api
---
# For backends that balance their calls themselves: the name resolves to all nodes that are ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-api-nodes
  {{- include "posthorn.metadata" . | nindent 2 }}
spec:
  {{- if (.Values.config.cluster).serve_without_quorum }}
  # Paused nodes are not ready, but still serve backends.
  publishNotReadyAddresses: true
  {{- end }}
  clusterIP: None
  selector:
    {{- include "posthorn.selectorForBackends" . | nindent 4 }}
  ports:
    - name: api
      port: 8081
      targetPort: api
{{- if .Values.config.cell }}
{{- $service := (.Values.cell).service | default dict }}
---
# For other cells. Unlike the Services above, it never leads to another release.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-cell
  {{- include "posthorn.metadata" . | nindent 2 }}
  {{- with $service.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ $service.type | default "ClusterIP" }}
  {{- if ne ($service.type | default "ClusterIP") "ClusterIP" }}
  # Preserves the callers' addresses for the NetworkPolicy.
  externalTrafficPolicy: Local
  {{- end }}
  {{- with $service.loadBalancerClass }}
  loadBalancerClass: {{ . | quote }}
  {{- end }}
  {{- with $service.loadBalancerSourceRanges }}
  loadBalancerSourceRanges:
    {{- toYaml . | nindent 4 }}
  {{- end }}
  selector:
    {{- include "posthorn.selector" . | nindent 4 }}
  ports:
    - name: api
      port: 8081
      targetPort: api
{{- end }}
---
# For Prometheus: all nodes, ready or not.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-admin
  {{- include "posthorn.metadata" . | nindent 2 }}
    posthorn.io/scrape: "true"
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- include "posthorn.selector" . | nindent 4 }}
  ports:
    - name: admin
      port: 9090
      targetPort: admin
