apiVersion: v2
name: purlin
description: A Purlin cluster as a StatefulSet
type: application
version: 0.1.0
appVersion: 0.1.0
