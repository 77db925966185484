{{- range $region := .Values.regions }}
{{- if include "atoll.here" $region }}
{{- $selector := include "atoll.selector" (dict "root" $ "region" $region) }}
---
# Headless Service for node DNS names. Includes unready pods, which must connect to become ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ printf "%s-nodes" $region.id | quote }}
  labels:
    {{- include "atoll.labels" $ | nindent 4 }}
    atoll/region: {{ $region.id | quote }}
    atoll/role: nodes
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- $selector | nindent 4 }}
  ports:
    - {name: http, port: 8101, targetPort: http, protocol: TCP}
    - {name: s3, port: 9101, targetPort: s3, protocol: TCP}
    - {name: quic, port: 7101, targetPort: quic, protocol: UDP}
---
# Client Service. Routes to ready nodes only.
apiVersion: v1
kind: Service
metadata:
  name: {{ $region.id | quote }}
  labels:
    {{- include "atoll.labels" $ | nindent 4 }}
    atoll/region: {{ $region.id | quote }}
  {{- with $.Values.service.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ $.Values.service.type }}
  {{- if ne $.Values.service.type "ClusterIP" }}
  externalTrafficPolicy: {{ $.Values.service.externalTrafficPolicy }}
  {{- end }}
  selector: {{- $selector | nindent 4 }}
  ports:
    - {name: http, port: 8101, targetPort: http, protocol: TCP}
    - {name: s3, port: 9101, targetPort: s3, protocol: TCP}
{{- if $.Values.nodeServices.enabled }}
{{- range $number := untilStep 1 (int (add $region.nodes 1)) 1 }}
{{- $node := printf "%s-%d" $region.id $number }}
---
# Per-node Service for other regions. Exposes only QUIC, which uses mutual TLS.
apiVersion: v1
kind: Service
metadata:
  name: {{ $node | quote }}
  labels:
    {{- include "atoll.labels" $ | nindent 4 }}
    atoll/region: {{ $region.id | quote }}
  {{- with $.Values.nodeServices.annotations }}
  annotations: {{- toYaml . | replace "{node}" $node | nindent 4 }}
  {{- end }}
spec:
  type: {{ $.Values.nodeServices.type }}
  # Peers must be able to connect before the node is ready.
  publishNotReadyAddresses: true
  selector:
    {{- $selector | nindent 4 }}
    statefulset.kubernetes.io/pod-name: {{ $node | quote }}
  ports:
    - {name: quic, port: 7101, targetPort: quic, protocol: UDP}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
