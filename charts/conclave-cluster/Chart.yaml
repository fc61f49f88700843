apiVersion: v2
name: conclave-cluster
description: A Conclave cluster, for the operator of the chart conclave-operator
type: application
version: 0.8.0
appVersion: 0.8.0
kubeVersion: ">=1.33.0-0"
home: https://github.com/conclave-dev/conclave
keywords: [conclave, etcd, coordination]
annotations:
  artifacthub.io/license: Apache-2.0
  artifacthub.io/prerelease: "true"
