apiVersion: v2
name: purlin
description: A Purlin cluster as a StatefulSet
type: application
# The first release that enables unhealthyPodEvictionPolicy.
kubeVersion: ">=1.27.0-0"
version: 0.1.3
appVersion: 0.1.3
