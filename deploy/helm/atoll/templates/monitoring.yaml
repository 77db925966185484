{{- if .Values.serviceMonitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ .Release.Name | quote }}
  labels:
    {{- include "atoll.labels" . | nindent 4 }}
    {{- with .Values.serviceMonitor.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  # Sets job="atoll", which the alerting rules expect.
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels:
      app.kubernetes.io/name: atoll
      app.kubernetes.io/instance: {{ .Release.Name | quote }}
      # Select the headless Services, which include unready nodes.
      atoll/role: nodes
  endpoints:
    - port: http
      interval: {{ .Values.serviceMonitor.interval }}
      {{- if .Values.https.secret }}
      scheme: https
      tlsConfig:
        # Prometheus scrapes by IP address, which the certificate does not cover. Verify a region
        # name instead.
        serverName: {{ (index .Values.regions 0).id | quote }}
        {{- with .Values.https.authority }}
        ca: {secret: {name: {{ $.Values.https.secret | quote }}, key: {{ . | quote }}}}
        {{- end }}
      {{- end }}
      # Nodes add `region` and `node` labels to their metrics. Relabeling is needed only for `up`.
      honorLabels: true
      relabelings:
        - {sourceLabels: [__meta_kubernetes_service_label_atoll_region], targetLabel: region}
{{- end }}
{{- if .Values.prometheusRule.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ .Release.Name | quote }}
  labels:
    {{- include "atoll.labels" . | nindent 4 }}
    {{- with .Values.prometheusRule.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  {{- .Files.Get "alerts.yml" | nindent 2 }}
{{- end }}
