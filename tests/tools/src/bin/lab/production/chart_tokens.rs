//! Follows "Accept ServiceAccount tokens" in `docs/kubernetes/install.md`.

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use super::{Release, release::CONCLAVE_IMAGE, run};

pub(super) async fn log_in(release: &Release) -> Result<()> {
    let namespace = &release.namespace;
    let values = "fullnameOverride=orders,replicas=1,auth.rootPassword=secret,auth.serviceAccountTokens=true";
    run(&format!("helm install orders charts/conclave --namespace={namespace} --set={values} --wait"))?;
    release.apply("Pod", "client", client_pod(&format!("orders.{namespace}.svc")))?;
    release.kubectl("wait pod/client --for=condition=Ready --timeout=3m")?;

    // A `lock` that may wait would retry a refused token without end.
    let write =
        "exec client -- /conclave/conclavectl lock --no-wait web/lock -- /conclave/conclavectl put web/key value";
    let refusal = release.kubectl(write).err().context("an unbound ServiceAccount has logged in")?;
    ensure!(refusal.to_string().contains("invalid auth token"), "{refusal}");

    let discovery: Value = serde_json::from_str(&release.kubectl("get --raw=/.well-known/openid-configuration")?)?;
    let issuer = discovery["issuer"].as_str().context("no issuer")?;
    for command in [
        "user add web --no-password",
        "role add web",
        "role grant-permission web --prefix readwrite web/",
        "user grant-role web web",
        &format!("user bind web --issuer={issuer} --subject=system:serviceaccount:{namespace}:default"),
    ] {
        release.kubectl(&format!("exec service/orders -- conclavectl {command}"))?;
    }
    ensure!(release.kubectl(write)? == "OK");
    Ok(())
}

/// Its image has one file, and no library or shell.
fn client_pod(host: &str) -> Value {
    let restricted = json!({ "allowPrivilegeEscalation": false, "capabilities": { "drop": ["ALL"] } });
    let mounts = json!([{ "name": "tools", "mountPath": "/conclave" }, { "name": "login", "mountPath": "/login" }]);
    let token = json!({ "serviceAccountToken": { "path": "token", "audience": host } });
    json!({ "spec": {
        "securityContext": { "runAsNonRoot": true, "runAsUser": 1000, "seccompProfile": { "type": "RuntimeDefault" } },
        "initContainers": [{
            "name": "tools", "image": CONCLAVE_IMAGE, "command": ["conclavectl", "copy-self", "/conclave"],
            "securityContext": restricted, "volumeMounts": mounts,
        }],
        "containers": [{
            "name": "client", "image": "docker.io/lab/pause:1", "securityContext": restricted, "volumeMounts": mounts,
            "env": [
                { "name": "CONCLAVECTL_ENDPOINTS", "value": format!("{host}:2379") },
                { "name": "CONCLAVECTL_TOKEN_FILE", "value": "/login/token" },
            ],
        }],
        "volumes": [{ "name": "tools", "emptyDir": {} }, { "name": "login", "projected": { "sources": [token] } }],
    } })
}
