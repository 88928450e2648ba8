{{- if .Values.serviceMonitor.enabled }}
{{- if and (eq .Values.access "rights") (not .Values.serviceMonitor.tokenSecret) }}
{{- fail "metrics need a token while access is `rights`: name a Secret with one in serviceMonitor.tokenSecret" }}
{{- end }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ include "flexlog.name" . }}
  labels: {{ merge (include "flexlog.labels" . | fromYaml) .Values.serviceMonitor.labels | toJson }}
spec:
  # The headless service, which also lists the pods that are not ready.
  selector:
    matchLabels:
      {{- include "flexlog.nodeLabels" . | nindent 6 }}
  endpoints:
    - port: http
      path: /metrics
      interval: {{ .Values.serviceMonitor.interval }}
      relabelings:
        # The alert rules and the dashboard take each job whose name begins with "flexlog" for one cluster.
        - {action: replace, targetLabel: job, replacement: flexlog/{{ .Release.Namespace }}/{{ .Release.Name }}}
        - {action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
      {{- with .Values.serviceMonitor.tokenSecret }}
      authorization:
        credentials: {name: {{ quote . }}, key: token}
      {{- end }}
      {{- with include "flexlog.tlsSecretName" . }}
      scheme: https
      tlsConfig:
        serverName: {{ include "flexlog.service" $ }}
        ca:
          secret: {name: {{ quote . }}, key: ca.crt}
      {{- end }}
{{- end }}
