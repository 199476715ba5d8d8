{{- $name := include "posthorn.name" . }}
{{- if (.Values.ingress).enabled }}
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: {{ $name }}
  {{- include "posthorn.metadata" . | nindent 2 }}
  {{- with .Values.ingress.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  {{- with .Values.ingress.className }}
  ingressClassName: {{ . | quote }}
  {{- end }}
  {{- with .Values.ingress.tlsSecretName }}
  tls:
    - secretName: {{ . | quote }}
      hosts: {{ toJson $.Values.ingress.hosts }}
  {{- end }}
  rules:
    {{- range .Values.ingress.hosts | default (list "") }}
    - host: {{ . | quote }}
      http:
        paths:
          - path: /
            pathType: Prefix
            backend:
              service:
                name: {{ $name }}
                port:
                  name: ws
    {{- end }}
{{- end }}
{{- if (.Values.httpRoute).enabled }}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata:
  name: {{ $name }}
  {{- include "posthorn.metadata" . | nindent 2 }}
spec:
  parentRefs:
    {{- if not .Values.httpRoute.parentRefs }}
    {{- fail "httpRoute.parentRefs: name the Gateway" }}
    {{- end }}
    {{- toYaml .Values.httpRoute.parentRefs | nindent 4 }}
  {{- with .Values.httpRoute.hostnames }}
  hostnames: {{ toJson . }}
  {{- end }}
  rules:
    - backendRefs:
        - name: {{ $name }}
          port: {{ .Values.edgeService.port }}
      {{- with dig "requestTimeout" "0s" .Values.httpRoute }}
      timeouts:
        request: {{ . | quote }}
      {{- end }}
{{- end }}
