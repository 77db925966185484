{{/* Common labels for all resources. */}}
{{- define "atoll.labels" -}}
app.kubernetes.io/name: atoll
app.kubernetes.io/instance: {{ .Release.Name | quote }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version }}
{{- end }}

{{/* Selector labels for a region's pods. Takes a dict with .root and .region. */}}
{{- define "atoll.selector" -}}
app.kubernetes.io/name: atoll
app.kubernetes.io/instance: {{ .root.Release.Name | quote }}
atoll/region: {{ .region.id | quote }}
{{- end }}

{{- define "atoll.image" -}}
{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
{{- end }}

{{/* Returns "yes" if this release deploys the region, or an empty string otherwise. */}}
{{- define "atoll.here" -}}
{{- if ne (toString .here) "false" }}yes{{ end -}}
{{- end }}

{{/* URL scheme of the client endpoints. */}}
{{- define "atoll.scheme" -}}
{{ if .Values.https.secret }}https{{ else }}http{{ end }}
{{- end }}

{{/* Path to the HTTPS CA certificate in a pod, or an empty string if none is needed. */}}
{{- define "atoll.authority" -}}
{{ if and .Values.https.secret .Values.https.authority }}/run/secrets/https/{{ .Values.https.authority }}{{ end }}
{{- end }}

{{/* Renders regions.toml, which must be identical on all nodes in all regions. */}}
{{- define "atoll.regions" -}}
cluster = {{ .Values.cluster | quote }}
partitions = {{ .Values.partitions }}
{{- $elsewhere := "" }}
{{- range .Values.regions }}{{ if not (include "atoll.here" .) }}{{ $elsewhere = .id }}{{ end }}{{ end }}
{{- range $region := .Values.regions }}
{{- if and $elsewhere (not $region.host) }}
{{- fail (printf "region %s runs outside this release, so the nodes of %s need externally reachable host names: set `host` for their region, for example {node}.example.org" $elsewhere $region.id) }}
{{- end }}

[[region]]
id = {{ $region.id | quote }}
{{- with $region.replicationFactor }}
replication_factor = {{ . }}
{{- end }}
{{- with $region.role }}
role = {{ . | quote }}
{{- end }}
{{- with $region.primary }}
primary = {{ . | quote }}
{{- end }}
{{- with $region.takeoverAfterMs }}
takeover_after_ms = {{ int . }}
{{- end }}
{{- with $region.hubs }}
hubs = {{ toJson . }}
{{- end }}
{{- with $region.erasureCoding }}
erasure_coding = {{ . | quote }}
{{- end }}
{{- with $region.cold }}

[region.cold]
{{- range $key, $value := . }}
{{ $key }} = {{ toJson $value }}
{{- end }}
{{- end }}
{{- if and $region.zones (ne (len $region.zones) (int $region.nodes)) }}
{{- fail (printf "region %s has %d nodes but %d zones: list the zone of each node" $region.id (int $region.nodes) (len $region.zones)) }}
{{- end }}
{{- range $number := untilStep 1 (int (add $region.nodes 1)) 1 }}
{{- $node := printf "%s-%d" $region.id $number }}
{{- $host := $region.host | default (printf "{node}.%s-nodes.%s.svc" $region.id $.Release.Namespace) | replace "{node}" $node }}

[[region.node]]
id = {{ $node | quote }}
http = "{{ $host }}:8101"
quic = "{{ $host }}:7101"
{{- if $region.host }}
quic_inside = "{{ $node }}.{{ $region.id }}-nodes.{{ $.Release.Namespace }}.svc:7101"
{{- end }}
s3 = "{{ $host }}:9101"
http_listen = "0.0.0.0:8101"
quic_listen = "0.0.0.0:7101"
s3_listen = "0.0.0.0:9101"
{{- with $region.zones }}
zone = {{ index . (sub $number 1) | quote }}
{{- end }}
{{- with $.Values.storage.disks }}
disks = [
{{- range . }}
  { path = "/mnt/disks/{{ .name }}", class = {{ .tier | default "hot" | quote }}, drain = {{ .drain | default false }} },
{{- end }}
]
{{- end }}
{{- end }}
{{- end }}
{{- if .Values.https.secret }}

[https]
certificate = "/run/secrets/https/tls.crt"
key = "/run/secrets/https/tls.key"
{{- end }}
{{- with .Values.trustedProxies }}

[proxy]
trusted = {{ toJson . }}
{{- end }}
{{- with .Values.options }}

{{ . }}
{{- end }}
{{- end }}

{{/* Spec of a pod that runs one CLI command as an admin. Takes .root, .secret and .args. */}}
{{- define "atoll.command" -}}
{{- $secret := .secret }}
{{- $args := .args }}
{{- with .root }}
  restartPolicy: Never
  automountServiceAccountToken: false
  {{- with .Values.imagePullSecrets }}
  imagePullSecrets: {{- toYaml . | nindent 4 }}
  {{- end }}
  {{- with .Values.tolerations }}
  tolerations: {{- toYaml . | nindent 4 }}
  {{- end }}
  securityContext:
    runAsNonRoot: true
    runAsUser: 10001
    runAsGroup: 10001
    fsGroup: 10001
    seccompProfile: {type: RuntimeDefault}
  containers:
    - name: atoll
      image: {{ include "atoll.image" . }}
      imagePullPolicy: {{ .Values.image.pullPolicy }}
      args: {{ concat $args (list "--auth-key" "/run/secrets/atoll/auth.key") | toJson }}
      {{- with include "atoll.authority" . }}
      env: [{name: ATOLL_CA, value: {{ . | quote }}}]
      {{- end }}
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities: {drop: [ALL]}
      volumeMounts:
        - {name: secrets, mountPath: /run/secrets/atoll, readOnly: true}
        {{- if include "atoll.authority" . }}
        - {name: https, mountPath: /run/secrets/https, readOnly: true}
        {{- end }}
  volumes:
    - name: secrets
      secret:
        secretName: {{ $secret | quote }}
        defaultMode: 0440
        items: [{key: auth.key, path: auth.key}]
    {{- if include "atoll.authority" . }}
    - name: https
      secret:
        secretName: {{ .Values.https.secret | quote }}
        items: [{key: {{ .Values.https.authority | quote }}, path: {{ .Values.https.authority | quote }}}]
    {{- end }}
{{- end }}
{{- end }}
