scope: db
name: $NODE
consul: { host: "127.0.0.1:8500", register_service: true }
restapi: { listen: "$ADDRESS:8008", connect_address: "$ADDRESS:8008" }
bootstrap: { dcs: {}, initdb: [no-locale, no-sync] }
watchdog: { mode: "off" }
postgresql:
  listen: $ADDRESS:5432
  connect_address: $ADDRESS:5432
  data_dir: $DIR/postgres
  pgpass: $DIR/pgpass
  pg_hba: [host all all all trust, host replication all all trust]
  parameters: { unix_socket_directories: "", fsync: "off" }
  basebackup: [no-sync, { checkpoint: fast }]
  authentication: { superuser: { username: postgres }, replication: { username: replicator } }
