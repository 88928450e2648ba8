{{- if .Values.podDisruptionBudget.enabled }}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "flexlog.name" . }}
  labels:
    {{- include "flexlog.labels" . | nindent 4 }}
spec:
  # Any two nodes may hold two of a shard's three replicas.
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "flexlog.nodeLabels" . | nindent 6 }}
{{- end }}
