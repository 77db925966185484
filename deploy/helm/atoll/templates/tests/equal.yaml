{{- /* `helm test` checks that the regions in this release converge. */}}
{{- $endpoints := list }}
{{- $secret := "" }}
{{- range .Values.regions }}
{{- if include "atoll.here" . }}
{{- $endpoints = append $endpoints (printf "%s://%s:8101" (include "atoll.scheme" $) .id) }}
{{- $secret = .certificates | default (printf "%s-certificates" .id) }}
{{- end }}
{{- end }}
apiVersion: v1
kind: Pod
metadata:
  name: {{ printf "%s-test-equal" .Release.Name | quote }}
  labels: {{- include "atoll.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  {{- $args := list "digest" "--wait" "60" "--endpoint" (join "," $endpoints) }}
  {{- include "atoll.command" (dict "root" . "secret" $secret "args" $args) }}
