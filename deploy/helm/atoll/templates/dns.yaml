{{- if .Values.dns.enabled }}
{{- if not (contains "[dns]" .Values.options) }}
{{- fail "the name servers have no zone: add a [dns] table to `options`" }}
{{- end }}
{{- $name := printf "%s-dns" .Release.Name }}
{{- /* A separate name keeps these pods out of the nodes' NetworkPolicy. */}}
{{- $selector := dict "app.kubernetes.io/name" "atoll-dns" "app.kubernetes.io/instance" .Release.Name | toJson }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name | quote }}
  labels: {{- include "atoll.labels" . | nindent 4 }}
spec:
  replicas: {{ .Values.dns.replicas }}
  selector:
    matchLabels: {{ $selector }}
  template:
    metadata:
      labels: {{ $selector }}
      annotations:
        # Restarts the name servers when the configuration changes.
        atoll/regions: {{ include "atoll.regions" . | sha256sum | quote }}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: dns
          image: {{ include "atoll.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args:
            - dns
            - serve
            - --config=/etc/atoll/regions.toml
            - --listen=0.0.0.0:5353
            - --status-listen=0.0.0.0:8053
          livenessProbe: {httpGet: {path: /health/live, port: 8053}}
          readinessProbe: {httpGet: {path: /health/live, port: 8053}}
          lifecycle:
            preStop: {sleep: {seconds: 5}}
          resources:
            requests: {cpu: 100m, memory: 256Mi}
            limits: {memory: 256Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: regions, mountPath: /etc/atoll, readOnly: true}
            {{- if include "atoll.authority" . }}
            - {name: https, mountPath: /run/secrets/https, readOnly: true}
            {{- end }}
      volumes:
        - name: regions
          configMap: {name: {{ printf "%s-regions" .Release.Name | quote }}}
        {{- if include "atoll.authority" . }}
        # Name servers are exposed to the internet, so they receive only the CA certificate.
        - name: https
          secret:
            secretName: {{ .Values.https.secret | quote }}
            items: [{key: {{ .Values.https.authority | quote }}, path: {{ .Values.https.authority | quote }}}]
        {{- end }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name | quote }}
  labels: {{- include "atoll.labels" . | nindent 4 }}
  annotations: {{ toJson .Values.dns.annotations }}
spec:
  type: LoadBalancer
  # Routing depends on the resolver's address.
  externalTrafficPolicy: Local
  selector: {{ $selector }}
  ports:
    - {name: dns-udp, port: 53, targetPort: 5353, protocol: UDP}
    - {name: dns-tcp, port: 53, targetPort: 5353, protocol: TCP}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ printf "%s-status" $name | quote }}
  labels: {{- include "atoll.labels" . | nindent 4 }}
spec:
  selector: {{ $selector }}
  ports:
    - {name: http, port: 8053}
{{- if .Values.networkPolicy.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name | quote }}
  labels: {{- include "atoll.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{ $selector }}
  policyTypes: [Ingress]
  ingress:
    # Allow queries from any resolver.
    - ports: [{port: 5353, protocol: UDP}, {port: 5353, protocol: TCP}]
    - ports: [{port: 8053, protocol: TCP}]
      from:
        - podSelector: {}
        {{- with .Values.networkPolicy.scrapers }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
{{- end }}
{{- end }}
