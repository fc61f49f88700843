apiVersion: v2
name: conclave
description: A Conclave cluster of fixed size, without an operator or custom resources
type: application
version: 0.8.0
appVersion: 0.8.0
kubeVersion: ">=1.30.0-0"
home: https://github.com/conclave-dev/conclave
keywords: [conclave, etcd, zookeeper, consul, coordination]
annotations:
  artifacthub.io/license: Apache-2.0
  artifacthub.io/prerelease: "true"
