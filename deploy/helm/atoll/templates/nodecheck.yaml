{{- /* Runs `atoll node check stop` for the pods that an upgrade stops first: the pods that a
scale-down deletes, and the first pod of the rolling update. Startup probes pace the other pods. */}}
{{- range $region := .Values.regions }}
{{- $running := lookup "apps/v1" "StatefulSet" $.Release.Namespace $region.id }}
{{- /* Release 1.0.0 has neither the annotation nor the check. */}}
{{- $endpoint := dig "metadata" "annotations" "atoll/endpoint" "" $running }}
{{- if and (include "atoll.here" $region) $endpoint (dig "status" "readyReplicas" 0 $running) }}
{{- $first := min $running.spec.replicas $region.nodes }}
{{- /* With fewer than three replicas, no restart can keep the quorum. */}}
{{- if lt (min $first ($region.replicationFactor | default 3)) 3 }}
{{- $first = add1 $first }}
{{- end }}
{{- $nodes := list }}
{{- range untilStep (int $first) (int (add1 $running.spec.replicas)) 1 }}
{{- $nodes = append $nodes (printf "%s-%d" $region.id .) }}
{{- end }}
{{- if $nodes }}
---
apiVersion: v1
kind: Pod
metadata:
  name: {{ printf "%s-check" $region.id | quote }}
  labels: {{- include "atoll.labels" $ | nindent 4 }}
  annotations:
    helm.sh/hook: pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  # Helm does not stop the pod when an upgrade times out.
  activeDeadlineSeconds: 3600
  {{- $secret := $region.certificates | default (printf "%s-certificates" $region.id) }}
  {{- $args := concat (list "node" "check" "stop") $nodes (list "--wait" "--endpoint" $endpoint) }}
  {{- include "atoll.command" (dict "root" $ "secret" $secret "args" $args) }}
{{- end }}
{{- end }}
{{- end }}
