{{/* The pod of a node. */}}
{{- define "flexlog.nodePod" -}}
{{- $hasTls := include "flexlog.tlsSecretName" . -}}
{{- $scheme := ternary "HTTPS" "HTTP" (ne $hasTls "") -}}
metadata:
  labels: {{ merge (include "flexlog.nodeLabels" . | fromYaml) .Values.podLabels | toJson }}
  {{- with .Values.podAnnotations }}
  annotations: {{ toJson . }}
  {{- end }}
spec:
  terminationGracePeriodSeconds: {{ add .Values.drainTimeoutSeconds 15 }}
  topologySpreadConstraints:
    - topologyKey: topology.kubernetes.io/zone
      maxSkew: 1
      whenUnsatisfiable: {{ ternary "DoNotSchedule" "ScheduleAnyway" (eq .Values.spread.zones "required") }}
      labelSelector:
        matchLabels:
          {{- include "flexlog.nodeLabels" . | nindent 10 }}
  affinity:
    podAntiAffinity:
      {{- $selector := dict "matchLabels" (include "flexlog.nodeLabels" . | fromYaml) }}
      {{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" $selector }}
      {{- if eq .Values.spread.hosts "required" }}
      requiredDuringSchedulingIgnoredDuringExecution:
        - {{ toJson $term }}
      {{- else }}
      preferredDuringSchedulingIgnoredDuringExecution:
        - weight: 100
          podAffinityTerm: {{ toJson $term }}
      {{- end }}
  {{- include "flexlog.pod" . | nindent 2 }}
  containers:
    - name: flexlog
      args: [serve]
      env:
        - name: FLEXLOG_NAME
          valueFrom:
            fieldRef: {fieldPath: metadata.name}
        {{- with .Values.zoneFieldPath }}
        - name: FLEXLOG_ZONE
          valueFrom:
            fieldRef: {fieldPath: {{ quote . }}}
        {{- end }}
        {{- if dig "requests" "cpu" "" (.Values.resources | default dict) }}
        # Rounded up. Without it a node would count all cores of its host.
        - name: FLEXLOG_CORES
          valueFrom:
            resourceFieldRef: {resource: requests.cpu, divisor: "1"}
        {{- end }}
        # Below the mount point, which may hold lost+found.
        - {name: FLEXLOG_DIR, value: /data/node}
        - {name: FLEXLOG_LISTEN, value: {{ printf "%s:7480" .Values.bindAddress | quote }}}
        - {name: FLEXLOG_HTTP, value: {{ printf "%s:8480" .Values.bindAddress | quote }}}
        - {name: FLEXLOG_ADVERTISE, value: "$(FLEXLOG_NAME).{{ include "flexlog.domain" . }}:7480"}
        - {name: FLEXLOG_PEERS, value: {{ include "flexlog.peers" . | quote }}}
        - {name: FLEXLOG_ACCESS, value: {{ .Values.access }}}
        - {name: FLEXLOG_SECRET_FILE, value: /etc/flexlog/secret/secret}
        - {name: FLEXLOG_AREA_LIMIT, value: {{ quote .Values.storage.areaLimit }}}
        - {name: FLEXLOG_REPLACE_AFTER, value: {{ quote .Values.replaceAfter }}}
        - {name: FLEXLOG_DRAIN_TIMEOUT, value: "{{ .Values.drainTimeoutSeconds }}s"}
        {{- if $hasTls }}
        - {name: FLEXLOG_CERT, value: /etc/flexlog/tls/node.pem}
        - {name: FLEXLOG_KEY, value: /etc/flexlog/tls/node.key}
        - {name: FLEXLOG_HTTP_CERT, value: /etc/flexlog/tls/node.pem}
        {{- end }}
        {{- if include "flexlog.hasQuic" . }}
        - {name: FLEXLOG_TRANSPORT, value: quic}
        {{- end }}
        {{- include "flexlog.adminEnv" . | nindent 8 }}
        {{- range .Values.env }}
        - {{ toJson . }}
        {{- end }}
      {{- with .Values.envFrom }}
      envFrom: {{ toJson . }}
      {{- end }}
      ports:
        - {name: log, containerPort: 7480}
        {{- if include "flexlog.hasQuic" . }}
        - {name: quic, containerPort: 7480, protocol: UDP}
        {{- end }}
        - {name: http, containerPort: 8480}
      # /health answers while stores are opened and while the node waits, so no startup probe is needed.
      livenessProbe:
        httpGet: {path: /health, port: http, scheme: {{ $scheme }}}
        periodSeconds: 10
        timeoutSeconds: 5
        failureThreshold: 6
      readinessProbe:
        httpGet: {path: /ready, port: http, scheme: {{ $scheme }}}
        periodSeconds: 2
        timeoutSeconds: 2
        failureThreshold: 3
      {{- if semverCompare ">=1.30.0-0" .Capabilities.KubeVersion.Version }}
      # The Service must stop routing to the pod before its HTTP port closes.
      lifecycle:
        preStop:
          sleep: {seconds: 5}
      {{- end }}
      resources: {{ .Values.resources | default dict | toJson }}
      {{- include "flexlog.container" . | nindent 6 }}
        - {name: data, mountPath: /data}
{{- end -}}
