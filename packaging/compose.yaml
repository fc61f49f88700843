# Three members on one machine, for development. Clients connect to 127.0.0.1:2379, 2389 and 2399, without TLS or a password.
#
#   docker build --tag conclave .
#   docker compose --file packaging/compose.yaml up --wait
name: conclave

x-member: &member
  image: ${CONCLAVE_IMAGE:-conclave}
  restart: unless-stopped
  environment:
    CONCLAVE_BOOTSTRAP_OR_JOIN: "true"
    ETCD_DATA_DIR: /var/lib/conclave/data
    ETCD_INITIAL_CLUSTER: m1=http://m1:2380,m2=http://m2:2380,m3=http://m3:2380
    ETCD_LISTEN_CLIENT_URLS: http://0.0.0.0:2379
    ETCD_LISTEN_PEER_URLS: http://0.0.0.0:2380
    ETCD_AUTO_COMPACTION_RETENTION: 1h

services:
  m1:
    <<: *member
    command:
      - --name=m1
      - --advertise-client-urls=http://m1:2379
      - --initial-advertise-peer-urls=http://m1:2380
    ports: ["127.0.0.1:2379:2379"]
    volumes: ["m1:/var/lib/conclave"]
  m2:
    <<: *member
    command:
      - --name=m2
      - --advertise-client-urls=http://m2:2379
      - --initial-advertise-peer-urls=http://m2:2380
    ports: ["127.0.0.1:2389:2379"]
    volumes: ["m2:/var/lib/conclave"]
  m3:
    <<: *member
    command:
      - --name=m3
      - --advertise-client-urls=http://m3:2379
      - --initial-advertise-peer-urls=http://m3:2380
    ports: ["127.0.0.1:2399:2379"]
    volumes: ["m3:/var/lib/conclave"]

volumes: {m1: {}, m2: {}, m3: {}}
