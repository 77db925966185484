{{- if .Values.updateGuard.enabled }}
{{- $name := printf "atoll.%s.%s" .Release.Namespace .Release.Name }}
# Pauses a rolling update while another pod of the region is down. With parallel pod management the
# StatefulSet controller ignores pods with lower ordinals, and it never consults the disruption
# budget. The controller retries a denied deletion whenever a pod changes (decision 0057).
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ $name | quote }}
  labels: {{- include "atoll.labels" . | nindent 4 }}
spec:
  failurePolicy: Fail
  # The validation runs once for each pod of the region, which it receives as `params`.
  paramKind: {apiVersion: v1, kind: Pod}
  matchConstraints:
    namespaceSelector:
      matchLabels: {kubernetes.io/metadata.name: {{ .Release.Namespace | quote }}}
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], operations: [DELETE], resources: [pods]}
  matchConditions:
    # The second name applies when controllers do not use separate service accounts.
    - name: requested-by-the-controller
      expression: >-
        request.userInfo.username in
        ['system:serviceaccount:kube-system:statefulset-controller', 'system:kube-controller-manager']
    # A pod that is already down can always be replaced, so that a bad update can be rolled back.
    - name: pod-is-ready
      expression: >-
        !has(oldObject.metadata.deletionTimestamp) && has(oldObject.status.conditions) &&
        oldObject.status.conditions.exists(c, c.type == 'Ready' && c.status == 'True')
  validations:
    - expression: >-
        params.metadata.name == oldObject.metadata.name ||
        !has(params.metadata.deletionTimestamp) && has(params.status.conditions) &&
        params.status.conditions.exists(c, c.type == 'Ready' && c.status == 'True')
      messageExpression: >-
        'the update waits because pod ' + params.metadata.name + ' is not ready'
{{- range $region := .Values.regions }}
{{- if include "atoll.here" $region }}
{{- $selector := include "atoll.selector" (dict "root" $ "region" $region) }}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: {{ printf "%s.%s" $name $region.id | quote }}
  labels:
    {{- include "atoll.labels" $ | nindent 4 }}
    atoll/region: {{ $region.id | quote }}
spec:
  policyName: {{ $name | quote }}
  validationActions: [Deny]
  matchResources:
    objectSelector:
      matchLabels: {{- $selector | nindent 8 }}
  paramRef:
    namespace: {{ $.Release.Namespace | quote }}
    selector:
      matchLabels: {{- $selector | nindent 8 }}
    parameterNotFoundAction: Allow
{{- end }}
{{- end }}
{{- end }}
