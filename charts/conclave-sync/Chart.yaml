apiVersion: v2
name: conclave-sync
description: Connects Kubernetes Services with the service catalog of a Conclave cluster
type: application
version: 0.8.0
appVersion: 0.8.0
kubeVersion: ">=1.33.0-0"
home: https://github.com/conclave-dev/conclave
keywords: [conclave, service-discovery, leader-election]
annotations:
  artifacthub.io/license: Apache-2.0
  artifacthub.io/prerelease: "true"
