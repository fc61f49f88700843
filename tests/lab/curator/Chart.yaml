apiVersion: v2
name: shop
version: 1.0.0
dependencies:
  - {name: conclave, alias: zookeeper, version: "*"}
