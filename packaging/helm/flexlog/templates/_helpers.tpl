{{/* Short enough for the suffixes of pods, jobs and revisions within a label's 63 characters. */}}
{{- define "flexlog.name" -}}
{{- $name := ternary .Release.Name (printf "%s-flexlog" .Release.Name) (contains "flexlog" .Release.Name) -}}
{{- if or (gt (len $name) 48) (not (regexMatch "^[a-z][a-z0-9-]*$" $name)) -}}
{{- fail (printf "%s cannot name a service: use at most 40 letters, digits and hyphens for the release, first a letter" $name) -}}
{{- end -}}
{{- $name -}}
{{- end -}}

{{/* The DNS domain of the pods. */}}
{{- define "flexlog.domain" -}}
{{ include "flexlog.name" . }}-nodes.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end -}}

{{/* The DNS name of the service for clients. */}}
{{- define "flexlog.service" -}}
{{ include "flexlog.name" . }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end -}}

{{/* The first three pods only, so that scaling beyond them restarts no pod. */}}
{{- define "flexlog.peers" -}}
{{- $peers := list -}}
{{- range until (int (min 3 .Values.nodes)) -}}
{{- $peers = append $peers (printf "%s-%d.%s:7480" (include "flexlog.name" $) . (include "flexlog.domain" $)) -}}
{{- end -}}
{{- join "," $peers -}}
{{- end -}}

{{- define "flexlog.secretName" -}}
{{ .Values.secret.existingSecret | default (printf "%s-secret" (include "flexlog.name" .)) }}
{{- end -}}

{{/* Empty without QUIC. */}}
{{- define "flexlog.hasQuic" -}}
{{- if eq (.Values.tls.transport | default "tls") "quic" -}}
{{- if not (include "flexlog.tlsSecretName" .) -}}
{{- fail "tls.transport `quic` needs a certificate: set tls.existingSecret or tls.issuerRef" -}}
{{- end -}}
true
{{- end -}}
{{- end -}}

{{/*
The name of the Secret with generated certificates, or empty. A cluster that was installed without them stays so, since
nodes with and without TLS cannot connect to each other.
*/}}
{{- define "flexlog.generatedTlsSecretName" -}}
{{- $name := printf "%s-generated-tls" (include "flexlog.name" .) -}}
{{- $hasChoice := or .Values.secret.existingSecret (eq .Values.access "open") -}}
{{- $isNew := not (lookup "v1" "Secret" .Release.Namespace (include "flexlog.secretName" .)) -}}
{{- if and .Values.tls.generate (not .Values.tls.existingSecret) (not .Values.tls.issuerRef) -}}
{{- if or (lookup "v1" "Secret" .Release.Namespace $name) (and $isNew (not $hasChoice)) -}}
{{- $name -}}
{{- end -}}
{{- end -}}
{{- end -}}

{{/* The DNS names in the nodes' certificate, separated by commas. */}}
{{- define "flexlog.dnsNames" -}}
{{- $name := include "flexlog.name" . -}}
{{- $inNamespace := printf "%s.%s" $name .Release.Namespace -}}
*.{{ include "flexlog.domain" . }},{{ include "flexlog.service" . }},{{ $inNamespace }}.svc,{{ $inNamespace }},{{ $name }}
{{- end -}}

{{/* Empty without TLS. */}}
{{- define "flexlog.tlsSecretName" -}}
{{- if and .Values.tls.existingSecret .Values.tls.issuerRef -}}
{{- fail "tls.existingSecret and tls.issuerRef exclude each other: set only one" -}}
{{- else if .Values.tls.issuerRef -}}
{{ include "flexlog.name" . }}-tls
{{- else -}}
{{ .Values.tls.existingSecret | default (include "flexlog.generatedTlsSecretName" .) }}
{{- end -}}
{{- end -}}

{{- define "flexlog.releaseLabels" -}}
app.kubernetes.io/name: flexlog
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end -}}

{{/* Selects the nodes, and not the pods of jobs. */}}
{{- define "flexlog.nodeLabels" -}}
{{ include "flexlog.releaseLabels" . }}
app.kubernetes.io/component: node
{{- end -}}

{{- define "flexlog.labels" -}}
{{ include "flexlog.releaseLabels" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ .Chart.Name }}-{{ .Chart.Version }}
{{- end -}}

{{/* The part of a pod's spec that all pods share. */}}
{{- define "flexlog.podSettings" -}}
# Kubernetes would set variables such as FLEXLOG_PORT, and the prefix is that of the program's options.
enableServiceLinks: false
automountServiceAccountToken: false
securityContext: {{ toJson .Values.podSecurityContext }}
{{- with .Values.image.pullSecrets }}
imagePullSecrets: {{ toJson . }}
{{- end }}
{{- range $key := list "serviceAccountName" "priorityClassName" "nodeSelector" "tolerations" }}
{{- with get $.Values $key }}
{{ $key }}: {{ toJson . }}
{{- end }}
{{- end }}
{{- end -}}

{{/* The part of a pod's spec that nodes and jobs share. */}}
{{- define "flexlog.pod" -}}
{{ include "flexlog.podSettings" . }}
volumes:
  - name: secret
    secret:
      secretName: {{ include "flexlog.secretName" . | quote }}
      defaultMode: 288 # 0440
      items:
        - {key: secret, path: secret}
  {{- with include "flexlog.tlsSecretName" . }}
  - name: tls
    secret:
      secretName: {{ quote . }}
      defaultMode: 288 # 0440
      # The names that --http-cert expects.
      items:
        - {key: ca.crt, path: ca.pem}
        - {key: tls.crt, path: node.pem}
        - {key: tls.key, path: node.key}
  {{- end }}
{{- end -}}

{{/* The part of a container that all pods share. */}}
{{- define "flexlog.image" -}}
{{- $repository := required "image.repository is not set: name the image that you built and pushed" .Values.image.repository -}}
image: {{ printf "%s:%s" $repository (.Values.image.tag | default .Chart.AppVersion) | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  readOnlyRootFilesystem: true
  allowPrivilegeEscalation: false
  capabilities:
    drop: [ALL]
{{- end -}}

{{/* The part of a container that nodes and jobs share. It ends in the list of mounts, which a node continues. */}}
{{- define "flexlog.container" -}}
{{ include "flexlog.image" . }}
volumeMounts:
  - {name: secret, mountPath: /etc/flexlog/secret, readOnly: true}
  {{- if include "flexlog.tlsSecretName" . }}
  - {name: tls, mountPath: /etc/flexlog/tls, readOnly: true}
  {{- end }}
{{- end -}}

{{/* The variables that let a command administer the cluster, in a job or by `kubectl exec`. */}}
{{- define "flexlog.adminEnv" -}}
- {name: FLEXLOG_CLUSTER, value: {{ include "flexlog.peers" . | quote }}}
- {name: FLEXLOG_TOKEN_FILE, value: /etc/flexlog/secret/secret}
{{- if include "flexlog.tlsSecretName" . }}
- {name: FLEXLOG_CA, value: /etc/flexlog/tls/ca.pem}
{{- end }}
{{- end -}}

{{/* The pod of a job that runs one command. Takes a dict with `root`, `component` and `args`. */}}
{{- define "flexlog.jobPod" -}}
metadata:
  labels:
    {{- include "flexlog.releaseLabels" .root | nindent 4 }}
    app.kubernetes.io/component: {{ .component }}
spec:
  restartPolicy: Never
  {{- include "flexlog.pod" .root | nindent 2 }}
  containers:
    - name: {{ .component }}
      args: {{ toJson .args }}
      env:
        {{- include "flexlog.adminEnv" .root | nindent 8 }}
      resources:
        requests: {cpu: 50m, memory: 64Mi}
      {{- include "flexlog.container" .root | nindent 6 }}
{{- end -}}

{{/* Takes a pod. Empty if it is missing, stopping or not ready. */}}
{{- define "flexlog.isReady" -}}
{{- if not (dig "metadata" "deletionTimestamp" "" .) -}}
{{- range dig "status" "conditions" list . -}}
{{- if and (eq .type "Ready") (eq .status "True") }}true{{ end -}}
{{- end -}}
{{- end -}}
{{- end -}}
