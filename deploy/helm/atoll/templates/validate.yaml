{{- /* Rejects values that would expose data or disconnect clients. Renders no resources. */}}
{{- $policy := .Values.networkPolicy }}
{{- if and $policy.enabled (ne .Values.service.type "ClusterIP") (eq (toJson $policy.clients) `[{"podSelector":{}}]`) }}
{{- fail (printf "the NetworkPolicy would block the clients of the %s Service: add their networks to networkPolicy.clients, for example {ipBlock: {cidr: 203.0.113.0/24}}" .Values.service.type) }}
{{- end }}

{{- if not .Values.allowUnencryptedBackups }}
{{- range regexSplit `(?m)^\s*\[` .Values.options -1 }}
{{- if and (regexMatch `^\[\s*backup\s*\]\]` .) (not (regexMatch `(?m)^\s*(key_file\s*=|read_only\s*=\s*true)` .)) }}
{{- fail "a [[backup]] in `options` is not encrypted: set key_file and use a new target, or set allowUnencryptedBackups to keep an existing backup" }}
{{- end }}
{{- end }}
{{- end }}

{{- /* Release 1.0.0, which has no atoll/endpoint annotation, disabled both features by default. */}}
{{- range .Values.regions }}
{{- $running := lookup "apps/v1" "StatefulSet" $.Release.Namespace .id }}
{{- if and (include "atoll.here" .) $running (not (dig "metadata" "annotations" "atoll/endpoint" "" $running)) }}
{{- $keep := list }}
{{- if and $.Values.https.secret (ne (first $running.spec.template.spec.containers).livenessProbe.httpGet.scheme "HTTPS") }}
{{- $keep = append $keep `https.secret to ""` }}
{{- end }}
{{- if $policy.enabled }}
{{- if not (lookup "networking.k8s.io/v1" "NetworkPolicy" $.Release.Namespace $.Release.Name) }}
{{- $keep = append $keep "networkPolicy.enabled to false" }}
{{- end }}
{{- end }}
{{- if $keep }}
{{- fail (printf "this upgrade from 1.0.0 could disconnect the clients of %s: set %s in your values, and adopt the new defaults in a later upgrade; see docs/operations/kubernetes.md" .id (join " and " $keep)) }}
{{- end }}
{{- end }}
{{- end }}
