installation: east
conclave: {endpoints: ["https://a.example.com:2379", "https://[2001:db8::1]:2379"], ca: {secret: authority, key: bundle.pem}}
login: {user: sync, passwordSecret: {name: sync}}
serviceAccount: {create: false, name: own}
rbac: {create: false}
