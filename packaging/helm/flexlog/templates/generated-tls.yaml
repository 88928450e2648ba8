{{- with $name := include "flexlog.generatedTlsSecretName" . }}
{{- $data := (lookup "v1" "Secret" $.Release.Namespace $name).data }}
{{- if not $data }}
{{- /* The CA's key is stored nowhere, so no other certificate can admit a node. */}}
{{- $ca := genCA (printf "%s-ca" (include "flexlog.name" $)) 3650 }}
{{- $node := genSignedCert (include "flexlog.name" $) nil (include "flexlog.dnsNames" $ | splitList "," | concat) 3650 $ca }}
{{- $data = dict "ca.crt" (b64enc $ca.Cert) "tls.crt" (b64enc $node.Cert) "tls.key" (b64enc $node.Key) }}
{{- end }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels:
    {{- include "flexlog.labels" $ | nindent 4 }}
  annotations:
    # Clients keep trusting the cluster after it is installed again.
    helm.sh/resource-policy: keep
data: {{ toJson $data }}
{{- end }}
