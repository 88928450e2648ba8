{{- /*
An ordinary job: `helm install --wait` would run a post-install hook only once the pods are ready, which they become
by this job. An upgrade repeats it only if it has not succeeded, so that it never replaces a lost cluster by an empty
one.
*/}}
{{- $name := include "flexlog.name" . }}
{{- $isNeeded := .Release.IsInstall }}
{{- range (lookup "batch/v1" "Job" .Release.Namespace "").items }}
{{- if and (regexMatch (printf "^%s-init-[0-9]+$" $name) .metadata.name) (not (dig "status" "succeeded" 0 .)) }}
{{- $isNeeded = true }}
{{- end }}
{{- end }}
{{- if and .Values.init.enabled $isNeeded }}
{{- $args := list "cluster" "init" "--timeout=10m" (printf "--replicas=%d" (int .Values.init.replicas)) }}
{{- with .Values.init.shards }}
{{- $args = append $args (printf "--shards=%d" (int .)) }}
{{- end }}
apiVersion: batch/v1
kind: Job
metadata:
  # A job cannot be changed, so each revision has its own.
  name: {{ $name }}-init-{{ .Release.Revision }}
  labels:
    {{- include "flexlog.labels" . | nindent 4 }}
spec:
  template:
    {{- include "flexlog.jobPod" (dict "root" . "component" "init" "args" $args) | nindent 4 }}
{{- end }}
