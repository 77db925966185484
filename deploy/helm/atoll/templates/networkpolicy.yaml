{{- if .Values.networkPolicy.enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ .Release.Name | quote }}
  labels: {{- include "atoll.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: atoll
      app.kubernetes.io/instance: {{ .Release.Name | quote }}
  policyTypes: [Ingress]
  ingress:
    # Allow QUIC from any address. Peers authenticate with mutual TLS.
    - ports: [{port: quic, protocol: UDP}]
    - ports: [{port: http, protocol: TCP}, {port: s3, protocol: TCP}]
      from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: atoll
              app.kubernetes.io/instance: {{ .Release.Name | quote }}
        {{- if .Values.dns.enabled }}
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: atoll-dns
              app.kubernetes.io/instance: {{ .Release.Name | quote }}
        {{- end }}
        {{- with .Values.networkPolicy.clients }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    {{- if and .Values.serviceMonitor.enabled .Values.networkPolicy.scrapers }}
    - ports: [{port: http, protocol: TCP}]
      from: {{- toYaml .Values.networkPolicy.scrapers | nindent 8 }}
    {{- end }}
{{- end }}
