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
  restartPolicy: Never
  automountServiceAccountToken: false
  {{- with .Values.imagePullSecrets }}
  imagePullSecrets: {{- toYaml . | nindent 4 }}
  {{- end }}
  securityContext:
    runAsNonRoot: true
    runAsUser: 10001
    runAsGroup: 10001
    fsGroup: 10001
    seccompProfile: {type: RuntimeDefault}
  containers:
    - name: digest
      image: {{ include "atoll.image" . }}
      imagePullPolicy: {{ .Values.image.pullPolicy }}
      args: [digest, --wait, "60", --auth-key, /run/secrets/atoll/auth.key, --endpoint, {{ join "," $endpoints | quote }}]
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
