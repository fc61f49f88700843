# Whether to run the Curator program.
recipes: true

zookeeper:
  auth: {rootPassword: of-root}
  tls: {existingSecret: members, trustBundle: {name: trust, key: ca.crt}}
  zookeeper: {enabled: true, saslUsersSecret: {name: logins, key: users}}
  discovery: {consul: true, plaintext: true}
  networkPolicy: {enabled: true}
  # The program waits for an expired znode to go.
  server: {extraArgs: [--zookeeper-reap-interval=1s]}
