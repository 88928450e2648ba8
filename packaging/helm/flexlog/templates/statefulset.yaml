{{- $pod := include "flexlog.nodePod" . -}}
{{- $name := include "flexlog.name" . -}}
{{- /*
With `Parallel`, Kubernetes replaces pods from the last to the first, and waits only for those that it has replaced. So
it would stop a ready node while one with a lower number is down.
*/}}
{{- $current := lookup "apps/v1" "StatefulSet" .Release.Namespace $name -}}
{{- $isUpdate := ne (dig "metadata" "annotations" "checksum/pod" "" $current) (sha256sum $pod) -}}
{{- if and $isUpdate (ne (int .Values.forceRevision) .Release.Revision) -}}
{{- $unready := "" -}}
{{- range $index := until (int (min .Values.nodes (dig "spec" "replicas" 0 $current))) -}}
{{- $podName := printf "%s-%d" $name $index -}}
{{- if not (include "flexlog.isReady" (lookup "v1" "Pod" $.Release.Namespace $podName)) -}}
{{- $unready = $podName -}}
{{- else if $unready -}}
{{- $advice := printf "Repeat the upgrade when all pods are ready, or accept an outage with --set forceRevision=%d" $.Release.Revision -}}
{{- fail (printf "%s is not ready, and this update would stop %s too. %s" $unready $podName $advice) -}}
{{- end -}}
{{- end -}}
{{- end -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ include "flexlog.name" . }}
  labels:
    {{- include "flexlog.labels" . | nindent 4 }}
  annotations:
    checksum/pod: {{ sha256sum $pod }}
spec:
  replicas: {{ .Values.nodes }}
  serviceName: {{ include "flexlog.name" . }}-nodes
  # No node is ready before a majority runs.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      {{- include "flexlog.nodeLabels" . | nindent 6 }}
  template:
    {{- $pod | nindent 4 }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ quote .Values.storage.size }}
