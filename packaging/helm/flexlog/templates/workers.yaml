{{- /* Workers get neither the cluster's secret nor the nodes' key. */}}
{{- $tls := include "flexlog.tlsSecretName" . }}
{{- range $application, $worker := .Values.workers }}
{{- $name := printf "%s-fn-%s" (include "flexlog.name" $) $application }}
{{- if gt (len $name) 63 }}
{{- fail (printf "%s is too long for a service: shorten the name of the release or of the application" $name) }}
{{- end }}
{{- $args := list "serve" (printf "--cluster=%s" (include "flexlog.peers" $)) (printf "--application=%s" $application) }}
{{- $args = concat $args (list (printf "--listen=%s:8080" $.Values.bindAddress) "--admin=127.0.0.1:8081" "--cache=/data") }}
{{- if eq $.Values.access "rights" }}
{{- $_ := required (printf "workers.%s.tokenSecret is not set: name a Secret with the workers' token" $application) $worker.tokenSecret }}
{{- $args = append $args "--auth" }}
{{- else }}
{{- $args = append $args "--access=open" }}
{{- end }}
{{- $labels := include "flexlog.releaseLabels" $ | fromYaml }}
{{- $labels = merge $labels (dict "app.kubernetes.io/component" "worker" "app.kubernetes.io/part-of" $application) }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  labels:
    {{- include "flexlog.labels" $ | nindent 4 }}
spec:
  replicas: {{ dig "replicas" 2 $worker }}
  selector:
    matchLabels: {{ toJson $labels }}
  template:
    metadata:
      labels: {{ toJson $labels }}
    spec:
      {{- include "flexlog.podSettings" $ | nindent 6 }}
      # Longer than the 25 seconds of a drain.
      terminationGracePeriodSeconds: 40
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {{ toJson $labels }}
      volumes:
        - {name: cache, emptyDir: {}}
        {{- with $tls }}
        - name: tls
          secret:
            secretName: {{ quote . }}
            items:
              - {key: ca.crt, path: ca.pem}
        {{- end }}
      containers:
        - name: worker
          {{- include "flexlog.image" $ | nindent 10 }}
          command: [/usr/bin/flexlog-functions]
          args: {{ concat $args ($worker.args | default list) | toJson }}
          env:
            {{- with $worker.tokenSecret }}
            - name: FLEXLOG_TOKEN
              valueFrom:
                secretKeyRef: {name: {{ quote . }}, key: token}
            {{- end }}
            {{- if $tls }}
            - {name: FLEXLOG_CA, value: /etc/flexlog/tls/ca.pem}
            {{- end }}
          envFrom: {{ $worker.envFrom | default list | toJson }}
          ports:
            - {name: calls, containerPort: 8080}
          # No liveness probe: a worker that has stopped exits, and a new one may take long to fill its cache.
          readinessProbe:
            httpGet: {path: /ready, port: calls}
            periodSeconds: 2
          {{- if semverCompare ">=1.30-0" $.Capabilities.KubeVersion.Version }}
          # The Service must stop routing to the pod before it refuses calls.
          lifecycle:
            preStop:
              sleep: {seconds: 5}
          {{- end }}
          resources: {{ $worker.resources | default dict | toJson }}
          volumeMounts:
            - {name: cache, mountPath: /data}
            {{- if $tls }}
            - {name: tls, mountPath: /etc/flexlog/tls, readOnly: true}
            {{- end }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels:
    {{- include "flexlog.labels" $ | nindent 4 }}
spec:
  selector: {{ toJson $labels }}
  ports:
    - {name: calls, port: 8080, targetPort: calls}
{{- end }}
