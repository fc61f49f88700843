apiVersion: v2
name: etcd
description: A real etcd with the names, labels, URLs, user ID and directories of Bitnami's chart, but without its scripts
version: 1.0.0
