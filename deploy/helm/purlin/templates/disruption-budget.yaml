apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "purlin.metadata" . | nindent 2 }}
spec:
  maxUnavailable: 1
  # Without a majority no pod is ready, and the default policy would refuse every eviction.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      {{- include "purlin.selector" . | nindent 6 }}
