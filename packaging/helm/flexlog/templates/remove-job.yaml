{{- /* Before an upgrade deletes pods, their nodes hand over their replicas and votes. */}}
{{- $name := include "flexlog.name" . }}
{{- $current := dig "spec" "replicas" 0 (lookup "apps/v1" "StatefulSet" .Release.Namespace $name) | int }}
{{- if gt $current (int .Values.nodes) }}
{{- $args := list "node" "remove" "--yes" "--if-exists" (printf "--timeout=%s" .Values.removeTimeout) }}
{{- range untilStep (int .Values.nodes) $current 1 }}
{{- $args = append $args (printf "%s-%d" $name .) }}
{{- end }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-remove
  labels:
    {{- include "flexlog.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 1
  template:
    {{- include "flexlog.jobPod" (dict "root" . "component" "remove" "args" $args) | nindent 4 }}
{{- end }}
