apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "purlin.metadata" . | nindent 2 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "purlin.selector" . | nindent 6 }}
