{{- range $region := .Values.regions }}
{{- if include "atoll.here" $region }}
{{- $selector := include "atoll.selector" (dict "root" $ "region" $region) }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $region.id | quote }}
  labels:
    {{- include "atoll.labels" $ | nindent 4 }}
    atoll/region: {{ $region.id | quote }}
  annotations:
    # The endpoint for nodecheck.yaml at the next upgrade, which may change the scheme.
    atoll/endpoint: {{ printf "%s://%s:8101" (include "atoll.scheme" $) $region.id | quote }}
spec:
  serviceName: {{ printf "%s-nodes" $region.id | quote }}
  replicas: {{ $region.nodes }}
  ordinals: {start: 1}
  # Nodes bootstrap a region together, so they must start in parallel. Updates remain sequential.
  podManagementPolicy: Parallel
  # The explicit partition makes a recreated pod use the new revision, so an operator can repair a
  # broken pod by deleting it while updateguard.yaml holds the update.
  updateStrategy: {type: RollingUpdate, rollingUpdate: {partition: 0}}
  selector:
    matchLabels: {{- $selector | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "atoll.labels" $ | nindent 8 }}
        atoll/region: {{ $region.id | quote }}
      annotations:
        # Nodes read regions.toml at startup, so a change must trigger a rolling restart.
        atoll/regions: {{ include "atoll.regions" $ | sha256sum }}
        {{- with $.Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      {{- with $.Values.imagePullSecrets }}
      imagePullSecrets: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with $.Values.priorityClassName }}
      priorityClassName: {{ . | quote }}
      {{- end }}
      # Allows 5 s for preStop, 2 s for draining and 6 s for in-flight requests ([http] drain_ms and
      # shutdown_grace_ms), plus time to close the store.
      terminationGracePeriodSeconds: 40
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      affinity:
        podAntiAffinity:
          {{- if eq $.Values.spread.machines "required" }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {{- $selector | nindent 18 }}
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {{- $selector | nindent 20 }}
          {{- end }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: {{ eq $.Values.spread.zones "required" | ternary "DoNotSchedule" "ScheduleAnyway" }}
          labelSelector:
            matchLabels: {{- $selector | nindent 14 }}
      {{- with $region.nodeSelector }}
      nodeSelector: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with $.Values.tolerations }}
      tolerations: {{- toYaml . | nindent 8 }}
      {{- end }}
      containers:
        - name: atoll
          image: {{ include "atoll.image" $ }}
          imagePullPolicy: {{ $.Values.image.pullPolicy }}
          args:
            - serve
            - --config=/etc/atoll/regions.toml
            - --region={{ $region.id }}
            - --node=$(NODE)
            # Use a subdirectory, because the volume root may contain entries such as lost+found.
            - --data=/var/lib/atoll/data
            - --certs=/run/secrets/atoll
            - --log-format=json
            {{- range $.Values.extraArgs }}
            - {{ . | quote }}
            {{- end }}
          env:
            - name: NODE
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: RUST_LOG
              value: {{ $.Values.log | quote }}
            {{- if $.Values.https.secret }}
            # CLI commands in the pod must use a host name that the certificate covers.
            - name: ATOLL_ENDPOINT
              value: {{ printf "https://$(NODE).%s-nodes.%s.svc:8101" $region.id $.Release.Namespace | quote }}
            {{- end }}
            {{- with include "atoll.authority" $ }}
            - name: ATOLL_CA
              value: {{ . | quote }}
            {{- end }}
            # Grants admin access to anyone who can run commands in the pod, so `kubectl exec
            # us-east-1 -- atoll status` needs no login.
            - name: ATOLL_AUTH_KEY
              value: /run/secrets/atoll/auth.key
          ports:
            - {name: http, containerPort: 8101, protocol: TCP}
            - {name: s3, containerPort: 9101, protocol: TCP}
            - {name: quic, containerPort: 7101, protocol: UDP}
          # A node does not respond while it waits to bootstrap or join its region. This can take
          # hours and must not cause a restart.
          startupProbe:
            {{- if gt (int $region.nodes) 1 }}
            # A rolling update stops the next pod as soon as this pod is ready, because parallel pod
            # management ignores minReadySeconds. Delay readiness until peers can resolve the new
            # address, the node has rejoined its Raft groups, and missing copies are rebuilt.
            httpGet: {path: "/health/region?rebuilding=503", port: http, scheme: {{ include "atoll.scheme" $ | upper }}}
            initialDelaySeconds: {{ $.Values.dnsTtlSeconds }}
            {{- else }}
            httpGet: {path: /health/live, port: http, scheme: {{ include "atoll.scheme" $ | upper }}}
            {{- end }}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 43200
          livenessProbe:
            httpGet: {path: /health/live, port: http, scheme: {{ include "atoll.scheme" $ | upper }}}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /health/ready, port: http, scheme: {{ include "atoll.scheme" $ | upper }}}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 2
          lifecycle:
            # Allow time for the pod's removal from Service endpoints to propagate.
            preStop: {sleep: {seconds: 5}}
          resources: {{- toYaml $.Values.resources | nindent 12 }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/atoll}
            {{- range $.Values.storage.disks }}
            - {name: disk-{{ .name }}, mountPath: /mnt/disks/{{ .name }}}
            {{- end }}
            - {name: regions, mountPath: /etc/atoll, readOnly: true}
            # The subpath exposes this node's key and the shared auth.key, but no other node's key.
            - {name: certificates, mountPath: /run/secrets/atoll, subPathExpr: $(NODE), readOnly: true}
            {{- if $.Values.https.secret }}
            # Mounted without a subpath so that certificate renewals reach the pod.
            - {name: https, mountPath: /run/secrets/https, readOnly: true}
            {{- end }}
            {{- with $.Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        {{- with $.Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
        - name: regions
          configMap: {name: {{ printf "%s-regions" $.Release.Name | quote }}}
        {{- with $.Values.https }}
        {{- if .secret }}
        - name: https
          secret:
            secretName: {{ .secret | quote }}
            defaultMode: 0440
            items:
              - {key: tls.crt, path: tls.crt}
              - {key: tls.key, path: tls.key}
              {{- with .authority }}
              - {key: {{ . | quote }}, path: {{ . | quote }}}
              {{- end }}
        {{- end }}
        {{- end }}
        - name: certificates
          secret:
            secretName: {{ $region.certificates | default (printf "%s-certificates" $region.id) | quote }}
            defaultMode: 0440
            items:
              {{- range $number := untilStep 1 (int (add $region.nodes 1)) 1 }}
              {{- $node := printf "%s-%d" $region.id $number }}
              - {key: ca.pem, path: {{ $node }}/ca.pem}
              - {key: auth.key, path: {{ $node }}/auth.key}
              - {key: {{ $node }}.pem, path: {{ $node }}/{{ $node }}.pem}
              - {key: {{ $node }}.key, path: {{ $node }}/{{ $node }}.key}
              {{- end }}
  # Retain volumes on uninstall and scale-down, because they may hold the only copy of the data.
  persistentVolumeClaimRetentionPolicy: {whenDeleted: Retain, whenScaled: Retain}
  volumeClaimTemplates:
    {{- range prepend $.Values.storage.disks $.Values.storage }}
    - metadata:
        name: {{ if .name }}disk-{{ .name }}{{ else }}data{{ end }}
        labels: {{- $selector | nindent 10 }}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .className }}
        storageClassName: {{ . | quote }}
        {{- end }}
        resources: {requests: {storage: {{ .size | quote }}}}
    {{- end }}
{{- end }}
{{- end }}
