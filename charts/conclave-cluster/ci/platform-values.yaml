auth: Enabled
users: {billing: [{access: ReadWrite, prefix: /billing/}]}
passwordSecrets: {billing: {name: passwords, key: billing}}
rootPasswordSecret: {name: passwords, key: root}
storage: {labels: {team: storage}, annotations: {example.com/tier: gold}}
server: {extraArgs: [--max-txn-ops=512]}
pod:
  labels: {app: orders, team: storage}
  annotations: {sidecar.istio.io/inject: "false"}
  securityContext: {runAsUser: 1000680000, fsGroup: 1000680000}
  env: [{name: TZ, value: UTC}]
  volumes: [{name: audit, emptyDir: {}}]
  volumeMounts: [{name: audit, mountPath: /audit}]
  affinity:
    podAntiAffinity:
      requiredDuringSchedulingIgnoredDuringExecution: [{topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {app: orders}}}]
service: {ipFamilyPolicy: PreferDualStack}
backup:
  continuous: {fullEverySeconds: 3600, incrementEverySeconds: 1}
  place: {claim: backups, encryptionKeySecret: {name: backup-keys, key: keys}}
