image:
  # Required. Purlin publishes no image: build the Dockerfile and push it to your registry.
  repository: ""
  # The chart's appVersion if empty.
  tag: ""
  pullPolicy: IfNotPresent
  # Names of Secrets.
  pullSecrets: []

replicas: 3
# The first pods are the initial Raft voters. Do not change this after the installation.
# With 0, the cluster has no keys, locks or elections.
voters: 3
# Whether a new cluster starts with the autopilot on. It does not change an existing cluster.
# An image before 0.1.3 needs false.
autopilot: true
# Set this after the installation. The voters then report a loss of all their volumes, and do not start empty.
# An image before 0.1.3 needs false.
founded: false

# The Secret with ca.pem, ca.key, gossip.key and token. NAME-credentials if empty.
credentialsSecret: ""

# If a name is set, the CSI driver of cert-manager issues and renews the certificate of each pod.
# Otherwise an init container issues it with ca.key.
certManagerIssuer:
  name: ""
  kind: Issuer

# Serves the API and the console over HTTPS, with the certificate of each pod.
https: false

# The content of purlin.toml. The variables that the StatefulSet sets override it.
config: |
  [log]
  format = "json"

# How long a terminating pod keeps serving, until Services no longer send it new connections.
drainDelaySeconds: 5
# How long a terminating pod keeps voting while it is not safe to stop. It then drains
# in any case. With fewer than three voters it does not wait.
majorityWaitSeconds: 300
# node.drain_deadline.
drainDeadlineSeconds: 20
# Time after the drain for the node to exit. Add the longest grace period of your programs.
exitSeconds: 20
# How long a restarted pod must be ready before the next pod restarts. Older controllers ignore it.
minReadySeconds: 5
# Lets `helm upgrade` start although only some pods are ready. The update can then take the majority.
upgradeWhileUnready: false

# Set this if the primary address of a pod is IPv6.
ipv6: false

storage:
  size: 10Gi
  # The cluster's default if empty.
  className: ""

resources:
  requests:
    cpu: 100m
    memory: 256Mi

podAnnotations: {}
nodeSelector: {}
tolerations: []
affinity: {}

# Added to the node's container, for example to mount the files that `config` names.
extraEnv: []
extraVolumes: []
extraVolumeMounts: []
