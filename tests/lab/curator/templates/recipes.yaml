apiVersion: v1
kind: Secret
metadata: {name: logins}
stringData:
  users: ann:of-ann
  jaas.conf: 'Client { org.apache.zookeeper.server.auth.DigestLoginModule required username="ann" password="of-ann"; };'
{{- if .Values.recipes }}
---
apiVersion: v1
kind: Pod
metadata: {name: recipes}
spec:
  restartPolicy: Never
  securityContext: {runAsNonRoot: true, seccompProfile: {type: RuntimeDefault}}
  containers:
    - name: recipes
      image: docker.io/lab/curator:1
      command: [/opt/java/bin/java, Recipes, {{ include "conclave.zookeeperConnect" .Subcharts.zookeeper | quote }}]
      env:
        - {name: CLASSPATH, value: "/opt/classes:/opt/lib/*"}
        - name: JDK_JAVA_OPTIONS
          value: >-
            -XX:TieredStopAtLevel=1 -XX:+UseSerialGC -Xmx256m -Dorg.slf4j.simpleLogger.defaultLogLevel=error
            -Djava.security.auth.login.config=/logins/jaas.conf -Dzookeeper.fips-mode=false
            -Dzookeeper.client.secure=true -Dzookeeper.clientCnxnSocket=org.apache.zookeeper.ClientCnxnSocketNetty
            -Dzookeeper.ssl.trustStore.location=/trust/ca.crt -Dzookeeper.ssl.trustStore.type=PEM
      securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
      volumeMounts: [{name: logins, mountPath: /logins}, {name: trust, mountPath: /trust}]
  volumes: [{name: logins, secret: {secretName: logins}}, {name: trust, secret: {secretName: trust}}]
{{- end }}
