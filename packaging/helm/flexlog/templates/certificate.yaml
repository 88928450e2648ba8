{{- if .Values.tls.issuerRef }}
{{- $name := include "flexlog.name" . }}
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}
  labels:
    {{- include "flexlog.labels" . | nindent 4 }}
spec:
  secretName: {{ include "flexlog.tlsSecretName" . }}
  issuerRef: {{ toJson .Values.tls.issuerRef }}
  commonName: {{ $name }}
  dnsNames: {{ include "flexlog.dnsNames" . | splitList "," | toJson }}
  usages: [digital signature, server auth, client auth]
  privateKey: {algorithm: ECDSA, size: 256, encoding: PKCS8, rotationPolicy: Always}
{{- end }}
