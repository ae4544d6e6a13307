# For clients. It selects only ready pods.
apiVersion: v1
kind: Service
metadata:
  {{- include "purlin.metadata" . | nindent 2 }}
spec:
  selector:
    {{- include "purlin.selector" . | nindent 4 }}
  ports:
    - { name: http, port: 4900, targetPort: http, protocol: TCP }
---
# The nodes find each other through the EndpointSlices of this Service.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-nodes
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "purlin.labels" . | nindent 4 }}
spec:
  clusterIP: None
  selector:
    {{- include "purlin.selector" . | nindent 4 }}
  ports:
    - { name: cluster, port: 7400, targetPort: cluster, protocol: TCP }
    - { name: gossip, port: 7400, targetPort: gossip, protocol: UDP }
