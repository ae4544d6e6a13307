apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "purlin.metadata" . | nindent 2 }}
data:
  purlin.toml: {{ .Values.config | quote }}
