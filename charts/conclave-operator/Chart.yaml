apiVersion: v2
name: conclave-operator
description: Deploys, scales, upgrades and repairs Conclave clusters
type: application
version: 0.8.0
appVersion: 0.8.0
kubeVersion: ">=1.33.0-0"
home: https://github.com/conclave-dev/conclave
keywords: [conclave, etcd, coordination, operator]
annotations:
  artifacthub.io/license: Apache-2.0
  artifacthub.io/operator: "true"
  artifacthub.io/prerelease: "true"
