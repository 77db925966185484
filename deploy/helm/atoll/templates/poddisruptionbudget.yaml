{{- range $region := .Values.regions }}
{{- if include "atoll.here" $region }}
---
# Evict one pod per region at a time. A three-node region cannot accept writes with two nodes down.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $region.id | quote }}
  labels:
    {{- include "atoll.labels" $ | nindent 4 }}
    atoll/region: {{ $region.id | quote }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "atoll.selector" (dict "root" $ "region" $region) | nindent 6 }}
{{- end }}
{{- end }}
