# Gives each pod a stable name.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "flexlog.name" . }}-nodes
  labels:
    {{- include "flexlog.labels" . | nindent 4 }}
    app.kubernetes.io/component: node
spec:
  clusterIP: None
  # Nodes must reach each other to become ready.
  publishNotReadyAddresses: true
  selector:
    {{- include "flexlog.nodeLabels" . | nindent 4 }}
  ports:
    - {name: log, port: 7480, targetPort: log}
    {{- if include "flexlog.hasQuic" . }}
    - {name: quic, port: 7480, targetPort: quic, protocol: UDP}
    {{- end }}
    - {name: http, port: 8480, targetPort: http}
---
# The address for clients: any ready node.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "flexlog.name" . }}
  labels:
    {{- include "flexlog.labels" . | nindent 4 }}
spec:
  selector:
    {{- include "flexlog.nodeLabels" . | nindent 4 }}
  ports:
    - {name: log, port: 7480, targetPort: log}
    {{- if include "flexlog.hasQuic" . }}
    - {name: quic, port: 7480, targetPort: quic, protocol: UDP}
    {{- end }}
    - {name: http, port: 8480, targetPort: http}
