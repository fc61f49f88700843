tls: {mode: Secrets, secrets: {members: orders-members, client: orders-client}, trustBundle: {name: authorities, key: bundle.pem}}
